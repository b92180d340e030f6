"""Measures how fast a batch works, so that no dollars are set aside that it would not spend."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.market.batch_weights import Evidence

STALL_S_MIN: Final = 30.0
STALL_S_MAX: Final = 1_800.0
_OWN_TASKS: Final = 3
"""A batch has stalled if it is silent for as long as this many of its tasks take."""
_OTHER_TASKS: Final = 30
"""Until one of its own has ended, it has as long as this many of the slowest rival's."""
_GROWTH: Final = 2
"""A batch may come to run this many times the most jobs that it has run so far."""


class BatchPace:
    """One batch's progress over time, from regular observations."""

    def __init__(self, now_s: float) -> None:
        self._observed_s = self._progressed_s = now_s
        self._progress = (0, 0, 0)
        self._first_ended: int | None = None
        self._ended = self._running_max = 0
        self._job_s = self._job_s_at_progress = 0.0
        """The sum of the times for which its jobs were seen running."""

    def observe(self, now_s: float, evidence: Evidence, position: int, *, is_held: bool) -> None:
        """Takes in a batch's state. One that `is_held` for the others' sake is not stalling."""
        self._job_s += evidence.running * (now_s - self._observed_s)
        self._observed_s = now_s
        self._running_max = max(self._running_max, evidence.running)
        if self._first_ended is None:
            self._first_ended = evidence.ended
        self._ended = evidence.ended - self._first_ended
        progress = position, evidence.ended, evidence.cost
        if is_held or progress != self._progress:
            self._progress, self._progressed_s = progress, now_s
            self._job_s_at_progress = self._job_s

    @property
    def task_s(self) -> float | None:
        """The mean duration of a task, up to the latest progress; None before any has ended."""
        return self._job_s_at_progress / self._ended if self._ended > 0 else None

    def is_stalled(self, now_s: float, rival_task_s: float) -> bool:
        """Returns whether it has neither paid, nor started or ended a task, for unusually long."""
        if (task_s := self.task_s) is not None:
            patience_s = _OWN_TASKS * task_s
        else:
            patience_s = _OTHER_TASKS * rival_task_s or STALL_S_MAX
        return now_s - self._progressed_s > min(STALL_S_MAX, max(STALL_S_MIN, patience_s))

    def tasks_within(self, duration_s: float, parallel: int) -> float:
        """Returns the most tasks that it is likely to start in some time; infinity if unknown."""
        if not (task_s := self.task_s):
            return math.inf
        jobs = min(parallel, _GROWTH * max(1, self._running_max))
        return jobs * (duration_s / task_s + 1)
