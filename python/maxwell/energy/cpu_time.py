"""Measures the CPU time of a node's parent process, workers (cells) and helper processes.

A cell's POSIX CPU clock has nanosecond resolution and needs no privileges. The clock ID is derived
from the PID as in Linux's `include/linux/posix-timers.h`: ``(~pid << 3) | CPUCLOCK_SCHED``, where
``CPUCLOCK_SCHED = 2``. The fallback is `/proc/PID/stat`, which has a resolution of 10 ms.
"""

from __future__ import annotations

import os
import resource
import time
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.host_paths import HostPaths
from maxwell.errors import InternalError
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable

_CPUCLOCK_SCHED: Final = 2
_US: Final = 1_000_000


class CpuTimes(msgspec.Struct, frozen=True, kw_only=True):
    """CPU time since the start of the run, in nanoseconds."""

    cells_ns: int
    """CPU time of all cells, including exited ones, and of command process trees."""
    parent_ns: int = 0
    helpers_ns: int = 0
    """CPU time of the prover and of exited helpers, such as the module compiler."""


class ProcessCpuClock:
    """Reads another process's CPU time and retains the last value after it exits.

    The value never decreases. Time used since the last `read` is lost when the process is reaped,
    so read it while it is a zombie. A failed read is never retried, because the PID may have been
    reused. The process must be alive at construction.
    """

    def __init__(
        self,
        pid: int,
        *,
        host: HostPaths | None = None,
        clock_gettime_ns: Callable[[int], int] = time.clock_gettime_ns,
    ) -> None:
        assert pid > 0
        self.pid = pid
        self._host = HostPaths() if host is None else host
        self._clock_gettime_ns = clock_gettime_ns
        self._last_ns = 0
        self._is_closed = False

    @property
    def is_dead(self) -> bool:
        """Whether the clock is closed or the process is no longer readable."""
        return self._is_closed

    def read(self) -> int:
        """Returns CPU time in nanoseconds since the process began."""
        if self._is_closed:
            return self._last_ns
        now = self._read()
        if now is None:
            self._is_closed = True
        else:
            self._last_ns = max(self._last_ns, now)
        return self._last_ns

    def close(self) -> int:
        """Takes a final reading and freezes it. Call this before reaping the process."""
        last = self.read()
        self._is_closed = True
        return last

    def _read(self) -> int | None:
        try:
            return self._clock_gettime_ns((~self.pid << 3) | _CPUCLOCK_SCHED)
        except OSError:
            return _stat_ns(self._host, self.pid)


class CpuMeter:
    """Sums a node's CPU time since construction, for `NodeMeter`.

    Helper processes are counted through `RUSAGE_CHILDREN` once reaped. That total also includes
    reaped cells, which are registered with `add_cell` and `remove_cell` so they can be subtracted.
    """

    def __init__(
        self,
        *,
        parent_ns: Callable[[], int] = time.process_time_ns,
        children_ns: Callable[[], int] | None = None,
    ) -> None:
        self._parent_ns = parent_ns
        self._children_ns = children_cpu_ns if children_ns is None else children_ns
        self._parent_start_ns = parent_ns()
        self._children_start_ns = self._children_ns()
        self._cells: dict[int, ProcessCpuClock] = {}
        self._removed_ns = 0
        self._helpers_ns = 0
        self._running_helper_ns: Callable[[], int] = int  # `int()` is 0, until `watch_*` is called.
        self._trees_ns: Callable[[], int] = int
        self._overhead_ns: Callable[[], int] = int

    def watch_helper(self, living_ns: Callable[[], int]) -> None:
        """Adds the CPU time of a long-running helper process to the meter.

        Args:
            living_ns: returns the helper's CPU time, or 0 once it is reaped and therefore counted
                in `RUSAGE_CHILDREN`.
        """
        self._running_helper_ns = living_ns

    def watch_trees(
        self, trees_ns: Callable[[], int], overhead_ns: Callable[[], int] = int
    ) -> None:
        """Adds the CPU time of command workloads and their descendants to the meter.

        `trees_ns` returns their total in nanoseconds, including processes that have exited.
        `overhead_ns` returns the correction to add to `RUSAGE_CHILDREN` for the processes that
        supervise the commands.
        """
        self._trees_ns = trees_ns
        self._overhead_ns = overhead_ns

    def add_cell(self, pid: int, clock: ProcessCpuClock | None = None) -> None:
        """Starts counting a worker process's CPU time, including the time already used."""
        if pid in self._cells:
            raise InternalError(f"worker process {pid} is already registered with the CPU meter")
        self._cells[pid] = ProcessCpuClock(pid) if clock is None else clock

    def remove_cell(self, pid: int) -> int:
        """Unregisters an exited worker (cell) and returns its final CPU time in ns.

        That time remains part of `cells_ns`. Call this before reaping the cell.
        """
        clock = self._cells.pop(pid, None)
        if clock is None:
            raise InternalError(f"worker process {pid} is not registered with the CPU meter")
        last = clock.close()
        self._removed_ns += last
        return last

    def __call__(self) -> CpuTimes:
        running_ns = self._running_helper_ns()
        children = self._children_ns() - self._children_start_ns - self._removed_ns + running_ns
        children += self._overhead_ns()
        # An exited cell's clock may differ from rusage by a tick, so enforce monotonicity.
        self._helpers_ns = max(self._helpers_ns, children)
        return CpuTimes(
            cells_ns=self._removed_ns
            + sum(clock.read() for clock in self._cells.values())
            + self._trees_ns(),
            parent_ns=self._parent_ns() - self._parent_start_ns,
            helpers_ns=self._helpers_ns,
        )


def children_cpu_ns() -> int:
    """Returns the CPU time of the children that this process has reaped."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    # The kernel gives whole microseconds, which a float holds exactly for three hundred years.
    return sum(round(part * _US) * NS_PER_S // _US for part in (usage.ru_utime, usage.ru_stime))


def _stat_ns(host: HostPaths, pid: int) -> int | None:
    """Returns user and system time from `/proc/PID/stat`, or None."""
    try:
        text = (host.procfs / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    # The second field is the name in parentheses and may itself hold parentheses and spaces.
    fields = text[text.rfind(")") + 1 :].split()
    if len(fields) < 13 or not (fields[11].isdigit() and fields[12].isdigit()):
        return None
    ticks = int(fields[11]) + int(fields[12])
    return ticks * NS_PER_S // os.sysconf("SC_CLK_TCK")


def own_cpu_ns() -> int:
    """Returns the CPU time of this process and its exited children."""
    return time.process_time_ns() + children_cpu_ns()
