"""Runs inside the outer guest, as the regression test for `interrupt_workaround.py`."""

import os
import subprocess
import sys

from maxwell.runtimes.vm.monitors import selection

TIMER_LOOP = "import time\nwhile True: time.sleep(1e-4)"


def test_vm_boots_while_the_host_has_frequent_timer_deadlines():
    # Each deadline makes QEMU leave its execution loop. Without the workaround, the boot hangs.
    with subprocess.Popen([sys.executable, "-IS", "-c", TIMER_LOOP]) as timer:
        try:
            os.sched_setscheduler(timer.pid, os.SCHED_FIFO, os.sched_param(1))
            assert selection._probe(selection.select_backend(), None) == ""
        finally:
            timer.kill()
