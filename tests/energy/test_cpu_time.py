"""Tests reading the CPU time of child processes before and after they exit."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from maxwell.energy import CpuMeter, HostPaths, ProcessCpuClock
from maxwell.errors import InternalError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


def failing_clock(error: int) -> Callable[[int], int]:
    def clock(_: int) -> int:
        raise OSError(error, "gone")

    return clock


def test_current_process_clock() -> None:
    clock = ProcessCpuClock(os.getpid())
    first = clock.read()
    assert first > 0
    assert clock.read() >= first
    assert not clock.is_dead


def test_child_cpu_time_is_retained_after_exit() -> None:
    """A zombie's CPU time is readable, and is retained after the process is reaped."""
    child = subprocess.Popen(
        [sys.executable, "-c", "sum(range(10**5)); print('x'); input()"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert child.stdin is not None
    assert child.stdout is not None
    clock = ProcessCpuClock(child.pid)
    child.stdout.readline()
    running = clock.read()
    assert running > 0
    child.stdin.write(b"\n")
    child.stdin.close()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    zombie = clock.read()
    assert zombie >= running
    child.wait()
    child.stdout.close()
    assert clock.read() >= zombie
    assert clock.is_dead
    assert clock.close() == clock.read()


def test_falls_back_to_procfs(tmp_path: Path) -> None:
    host = HostPaths(procfs=tmp_path)
    (tmp_path / "77").mkdir()
    fields = ["S", *["0"] * 10, "150", "50", *["0"] * 30]
    (tmp_path / "77/stat").write_text("77 (a) b (c) " + " ".join(fields))
    clock = ProcessCpuClock(77, host=host, clock_gettime_ns=failing_clock(22))
    assert clock.read() == 200 * 10**9 // os.sysconf("SC_CLK_TCK")
    (tmp_path / "77/stat").write_text("77 (a) S 1")
    assert clock.read() == 200 * 10**9 // os.sysconf("SC_CLK_TCK")
    assert clock.is_dead


def test_cpu_time_is_monotonic() -> None:
    values = iter([5, 9, 7])
    clock = ProcessCpuClock(77, clock_gettime_ns=lambda _: next(values))
    assert [clock.read(), clock.read(), clock.read()] == [5, 9, 9]


def test_clock_id_matches_kernel_encoding() -> None:
    seen: list[int] = []

    def clock(number: int) -> int:
        seen.append(number)
        return 0

    ProcessCpuClock(1234, clock_gettime_ns=clock).read()
    assert seen == [-1235 * 8 + 2]


def test_reaped_cell_is_not_counted_as_helper() -> None:
    """A reaped cell is not also counted as a helper."""
    now = {"parent": 100, "children": 1_000, "cell": 0}
    meter = CpuMeter(parent_ns=lambda: now["parent"], children_ns=lambda: now["children"])
    clock = ProcessCpuClock(77, clock_gettime_ns=lambda _: now["cell"])
    meter.add_cell(77, clock)
    now.update(parent=130, cell=500)
    times = meter()
    assert (times.cells_ns, times.parent_ns, times.helpers_ns) == (500, 30, 0)
    now["cell"] = 600
    assert meter.remove_cell(77) == 600
    now["children"] += 600 + 45  # 600 ns for the cell, 45 ns for a helper
    times = meter()
    assert (times.cells_ns, times.helpers_ns) == (600, 45)
    now["children"] -= 10
    assert meter().helpers_ns == 45
    with pytest.raises(InternalError):
        meter.remove_cell(77)
    meter.add_cell(78, clock)
    with pytest.raises(InternalError):
        meter.add_cell(78)


def test_real_subprocess_counts_as_helper() -> None:
    meter = CpuMeter()
    first = meter()
    subprocess.run([sys.executable, "-c", "pass"], check=True)
    second = meter()
    assert second.helpers_ns > first.helpers_ns
    assert second.parent_ns >= first.parent_ns
    assert second.cells_ns == 0
