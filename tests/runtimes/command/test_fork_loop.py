"""The supervisor limits and kills a fork bomb on each available metering backend."""

from __future__ import annotations

import sys

import pytest

from maxwell.runtimes.command.handle import SupervisorHandle
from support.runtimes.command.meters import AVAILABLE_METERS

FORK_BOMB = """
import os
while True:
    try:
        os.fork()
    except OSError:
        pass
"""
PROCESSES_MAX = 40
CPU_NS = 500_000_000


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_fork_bomb_is_limited_and_killed(meter: str) -> None:
    supervisor = SupervisorHandle()
    command = [sys.executable, "-S", "-c", FORK_BOMB]
    supervisor.prepare(command, processes_max=PROCESSES_MAX, meter=meter)
    counts: list[int] = []
    over_limit = status = None
    while status is None:
        assert not supervisor.closed
        for report in supervisor.read():
            match report:
                case ("ready", *_):
                    supervisor.allow(CPU_NS, 0)
                case ("used", int(cpu_ns), int(), int(processes), int()):
                    counts.append(processes)
                    if cpu_ns >= CPU_NS:
                        supervisor.kill()
                    supervisor.allow(CPU_NS, 0)
                case ("limit", "processes", int(processes)):
                    over_limit = processes
                case ("gone", int(ended), int(), int(), int()):
                    status = ended
                case _:
                    pass
    supervisor.close()
    assert status == -9
    # Either the kernel enforces the process limit, or the supervisor kills the tree.
    assert max(counts) <= PROCESSES_MAX or over_limit
    assert over_limit is None or over_limit > PROCESSES_MAX
