"""Billed CPU time never decreases when the supervisor is killed.

The workload ignores SIGCHLD, so only the supervisor has recorded its children's usage.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from executor.meters import METERS_HERE
from maxwell.executor.handle import SupervisorHandle

UNHEARD = """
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
SEEN_NS = 500_000_000
UNLIMITED_NS = 1 << 62


@pytest.mark.parametrize("meter", METERS_HERE)
def test_billed_cpu_time_never_decreases(meter: str) -> None:
    keeping = SupervisorHandle()
    keeping.prepare([sys.executable, "-S", "-c", UNHEARD], meter=meter)
    guard = keeping.process.pid
    seen_ns = 0
    while not keeping.closed:
        for report in keeping.read():
            if report[0] == "used" and not seen_ns and _is_quiet(keeping, report):
                seen_ns = keeping.cpu_ns
                (keeper,) = Path(f"/proc/{guard}/task/{guard}/children").read_text().split()
                os.kill(int(keeper), signal.SIGKILL)
            if report[0] in {"ready", "used"}:
                keeping.allow(UNLIMITED_NS, 0)
    keeping.close()
    assert keeping.cpu_ns >= seen_ns >= SEEN_NS


def _is_quiet(keeping: SupervisorHandle, report: tuple[object, ...]) -> bool:
    """Returns whether the workload's children have exited, leaving one process."""
    return keeping.cpu_ns >= SEEN_NS and report[3] == 1
