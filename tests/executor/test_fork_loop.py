"""The supervisor limits and kills a fork bomb on each available metering backend."""

from __future__ import annotations

import sys

import pytest

from executor.meters import METERS_HERE
from maxwell.executor.handle import SupervisorHandle

FORKS = """
import os
while True:
    try:
        os.fork()
    except OSError:
        pass
"""
PROCESSES_MAX = 40
CPU_NS = 500_000_000


@pytest.mark.parametrize("meter", METERS_HERE)
def test_a_loop_of_forks_is_bounded_and_ends(meter: str) -> None:
    keeping = SupervisorHandle()
    command = [sys.executable, "-S", "-c", FORKS]
    keeping.prepare(command, processes_max=PROCESSES_MAX, meter=meter)
    counts: list[int] = []
    refused = status = None
    while status is None:
        assert not keeping.closed
        for report in keeping.read():
            match report:
                case ("ready", *_):
                    keeping.allow(CPU_NS, 0)
                case ("used", int(cpu_ns), int(), int(processes), int()):
                    counts.append(processes)
                    if cpu_ns >= CPU_NS:
                        keeping.kill()
                    keeping.allow(CPU_NS, 0)
                case ("limit", "processes", int(processes)):
                    refused = processes
                case ("gone", int(ended), int(), int(), int()):
                    status = ended
                case _:
                    pass
    keeping.close()
    assert status == -9
    # Either the kernel enforces the process limit, or the supervisor kills the tree.
    assert max(counts) <= PROCESSES_MAX or refused
    assert refused is None or refused > PROCESSES_MAX
