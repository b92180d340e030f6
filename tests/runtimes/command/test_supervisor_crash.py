"""Billed CPU time never decreases when the supervisor is killed.

The workload ignores SIGCHLD, so only the supervisor has recorded its children's usage.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from maxwell.runtimes.command.handle import SupervisorHandle
from support.runtimes.command.meters import AVAILABLE_METERS

IGNORES_SIGCHLD = """
import os, signal, time
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
for _ in range(4):
    if os.fork() == 0:
        while time.process_time() < 0.3:
            pass
        os._exit(0)
try:
    os.wait()
except ChildProcessError:
    pass
time.sleep(1000)
"""
EXPECTED_NS_MIN = 500_000_000
UNLIMITED_NS = 1 << 62


@pytest.mark.slow
@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_billed_cpu_time_never_decreases(meter: str) -> None:
    supervisor = SupervisorHandle()
    supervisor.prepare([sys.executable, "-S", "-c", IGNORES_SIGCHLD], meter=meter)
    watchdog_pid = supervisor.process.pid
    observed_ns = 0
    while not supervisor.closed:
        for report in supervisor.read():
            if (
                report[0] == "used"
                and not observed_ns
                and _children_have_exited(supervisor, report)
            ):
                observed_ns = supervisor.cpu_ns
                (supervisor_pid,) = (
                    Path(f"/proc/{watchdog_pid}/task/{watchdog_pid}/children").read_text().split()
                )
                os.kill(int(supervisor_pid), signal.SIGKILL)
            if report[0] in {"ready", "used"}:
                supervisor.allow(UNLIMITED_NS, 0)
    supervisor.close()
    assert supervisor.cpu_ns >= observed_ns >= EXPECTED_NS_MIN


def _children_have_exited(supervisor: SupervisorHandle, report: tuple[object, ...]) -> bool:
    """Returns whether the workload's children have exited, leaving one process."""
    return supervisor.cpu_ns >= EXPECTED_NS_MIN and report[3] == 1
