"""Baseline CPU schedulers, none of which considers the value of a guest's work.

- `Scheduler`: Linux's fair scheduler (EEVDF) with equal weights.
- `Quota`: an equal CPU rate per process, enforced by cgroup bandwidth control if available,
  otherwise by stopping the process for the rest of the period.
- `Stride`: user-space stride scheduling with equal tickets (C. Waldspurger and W. Weihl, "Stride
  Scheduling: Deterministic Proportional-Share Resource Management", MIT/LCS/TM-528, 1995, section
  2). The process that has used the least CPU time (the lowest "pass") runs next. There is one queue
  per core, the quantum is `TICK_NS`, and SIGSTOP and SIGCONT act as context switches.
- `Allowance`: an equal total CPU budget per process, with no auction or rewards. A process that
  exhausts its budget is stopped permanently.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from maxwell.lab.cpu_quota import CpuGroups

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.lab.baseline_process_control import Worker

TICK_NS: Final = 10_000_000
"""Scheduler tick interval, which is also the stride scheduler's quantum."""
PERIOD_NS: Final = 100_000_000
"""Quota period, matching the default of the kernel's bandwidth control."""


class Scheduler:
    """Allocates CPU time among a baseline's processes. This one leaves that to Linux."""

    description = "Linux's fair scheduler, equal weights"

    def start(self, lanes: Sequence[Sequence[Worker]]) -> None:
        """Starts scheduling. `lanes` holds one list of stopped processes per core."""
        for lane in lanes:
            for worker in lane:
                worker.resume()

    def tick(self, now_ns: int) -> bool:
        """Runs every `TICK_NS`; returns False once no process can run again."""
        del now_ns
        return True

    def close(self) -> None:
        """Releases the scheduler's system resources."""


class Quota(Scheduler):
    """Limits each process to an equal fraction of its core.

    Args:
        groups: cgroups that enforce the quota, or None to use signals.
    """

    def __init__(self, groups: CpuGroups | None) -> None:
        self._groups = groups
        self._lanes: list[list[Worker]] = []
        self._used_ns: dict[int, int] = {}  # By PID: the CPU time at the start of this period.
        self._halted: set[int] = set()
        self._period_end_ns = 0
        means = groups.description if groups is not None else "SIGSTOP and SIGCONT"
        self.description = (
            f"an equal CPU quota per process of each {PERIOD_NS // 1_000_000} ms, by {means}"
        )

    def start(self, lanes: Sequence[Sequence[Worker]]) -> None:
        self._lanes = [list(lane) for lane in lanes]
        for lane in self._lanes:
            for worker in lane:
                if self._groups is not None:
                    quota_us = PERIOD_NS // len(lane) // 1_000
                    self._groups.set_quota(worker.pid, quota_us, PERIOD_NS // 1_000)
                worker.resume()

    def tick(self, now_ns: int) -> bool:
        """Stops processes that have used their quota, unless cgroups enforce it."""
        if self._groups is None:
            if now_ns >= self._period_end_ns:
                self._begin_period(now_ns)
            for lane in self._lanes:
                for worker in lane:
                    used = worker.cpu_ns() - self._used_ns[worker.pid]
                    if worker.pid not in self._halted and used >= PERIOD_NS // len(lane):
                        worker.pause()
                        self._halted.add(worker.pid)
        return True

    def _begin_period(self, now_ns: int) -> None:
        self._period_end_ns = now_ns + PERIOD_NS
        self._halted.clear()
        for lane in self._lanes:
            for worker in lane:
                self._used_ns[worker.pid] = worker.cpu_ns()
                worker.resume()

    def close(self) -> None:
        """Removes the cgroups. Their processes must have exited."""
        if self._groups is not None:
            self._groups.close()


class Stride(Scheduler):
    """Shares each core equally by running its least-served process (stride scheduling)."""

    description = f"stride scheduling, equal tickets, quantum {TICK_NS // 1_000_000} ms, by signals"

    def __init__(self) -> None:
        self._queues: list[StrideQueue] = []

    def start(self, lanes: Sequence[Sequence[Worker]]) -> None:
        self._queues = [StrideQueue(lane) for lane in lanes if lane]

    def tick(self, now_ns: int) -> bool:
        del now_ns
        for queue in self._queues:
            queue.reschedule()
        return True


class StrideQueue:
    """One core's run queue, which always runs the process that has used the least CPU time."""

    def __init__(self, workers: Sequence[Worker]) -> None:
        assert workers
        self._workers = list(workers)
        self._running = self._lowest_pass()
        self._running.resume()

    def _lowest_pass(self) -> Worker:
        """Returns the process with the least CPU time; ties go to the first."""
        return min(self._workers, key=lambda worker: worker.cpu_ns())

    def reschedule(self) -> None:
        following = self._lowest_pass()
        if following is self._running:
            return
        self._running.pause()
        following.resume()
        self._running = following


class Allowance(Scheduler):
    """Gives each process `total_ns` of CPU time, then stops it permanently."""

    def __init__(self, total_ns: int) -> None:
        self._total_ns = total_ns
        self._running: list[Worker] = []
        self.description = (
            f"an equal CPU budget of {total_ns / 1e9:.3g} s per process, then stopped"
        )

    def start(self, lanes: Sequence[Sequence[Worker]]) -> None:
        self._running = [worker for lane in lanes for worker in lane]
        super().start(lanes)

    def tick(self, now_ns: int) -> bool:
        """Stops processes that exhausted their budget; returns False when none remain."""
        del now_ns
        for worker in list(self._running):
            if worker.cpu_ns() >= self._total_ns:
                worker.flush()
                worker.outcome = "stopped"
                self._running.remove(worker)
        return bool(self._running)


def quota() -> Quota:
    """Creates a quota scheduler, using cgroups if permitted."""
    return Quota(CpuGroups.probe(f"maxwell-lab-{os.getpid()}"))
