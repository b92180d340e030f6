"""Chooses the next task of a batch that does not escalate: the next in its list."""

from __future__ import annotations

from collections import OrderedDict
from heapq import heappop, heappush
from itertools import islice
from math import isqrt
from typing import TYPE_CHECKING, Final

from maxwell.batch.core.results import has_succeeded
from maxwell.batch.core.total import (
    ASSUMED_COST_MICROUSD,
    RUNNING_FACTOR,
    first_jobs,
    has_soft_room,
    trusted_jobs,
)
from maxwell.records.model_bill import total
from maxwell.units import format_cost

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.batch.core.total import Spending
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult

_RUNNING_PER_SAMPLE: Final = 32
"""Under an ample total, running tasks count as at least one sample for every this many.

Otherwise, the first to end would be expected to cost what thousands have spent together.
"""
_AMPLE_COST_MICROUSD: Final = 5 * ASSUMED_COST_MICROUSD
_JOBS_PER_SAMPLE: Final = 10
"""Bounds the jobs that start on the strength of one task, in case the list begins cheaply."""
_SAMPLES_MIN: Final = 4
_CHEAP_FACTOR: Final = 250
"""Tasks are cheap if the total has this many times their cost for each one that runs."""


class IndexQueue:
    """The `TaskQueue` that gives each task one attempt, in the order of their turns."""

    def __init__(self, cursor: BatchCursor, results: TaskResults) -> None:
        self._cursor = cursor
        self._results = results
        self._waiting: list[int] = []
        """A heap of turns."""
        self._starts = cursor.last_index
        self._running = OrderedDict[int, int]()
        """The position of each running task among the starts, oldest first."""

    def add_waiting(self, index: int, result: TaskResult) -> None:
        del result
        heappush(self._waiting, self._cursor.turn_of(index))

    def add_running(self, index: int, result: TaskResult) -> None:
        del result
        self._running[index] = self._cursor.turn_of(index)

    def has_attempt(self, count: int) -> bool:
        return bool(self._cursor.untouched(count) or self._waiting)

    def take(self, config: ProcessConfig, spending: Spending) -> int:
        del config, spending
        if self._waiting:
            index = self._cursor.index_at(heappop(self._waiting))
            self._cursor.requeued -= 1
        else:
            index = self._take_untouched()
        self._cursor.active.add(index)
        self._starts += 1
        self._running[index] = self._starts
        return index

    def _take_untouched(self) -> int:
        cursor = self._cursor
        cursor.last_index += 1
        while cursor.skipped and self._is_skipped(cursor.last_index):
            cursor.skipped -= 1
            cursor.last_index += 1
        return cursor.index_at(cursor.last_index)

    def _is_skipped(self, index: int) -> bool:
        return has_succeeded(self._results, index) or self._results.provisional(index) is not None

    def finish(self, index: int) -> None:
        del self._running[index]

    def describe_cost(self, config: ProcessConfig, spending: Spending) -> str:
        del config
        cost = format_cost(self._expected_cost_microusd(spending))
        return f"a task costs about {cost}, including failed attempts"

    def has_room(self, config: ProcessConfig, spending: Spending) -> bool:
        if (limit := config.total_spend_max_microusd) is None:
            return True
        left = spending.left_microusd(limit)
        active = len(self._running)
        if config.has_soft_limit:
            mean = total(self._cursor.models).cost_microusd // max(1, self._cursor.paying_tasks)
            return has_soft_room(self._cursor, spending, left, mean * active)
        is_ample = self._is_ample(config, limit - spending.withheld_microusd)
        samples_min = active // _RUNNING_PER_SAMPLE if is_ample else 0
        needed = self._expected_cost_microusd(spending, samples_min) * (1 + RUNNING_FACTOR * active)
        if max(1, needed) <= left and active < trusted_jobs(config, self._cursor, left):
            return True
        return self._covers_the_rest(config, spending, left) or self._are_cheap(spending, left)

    def _expected_cost_microusd(self, spending: Spending, samples_min: int = 0) -> int:
        """Estimates what a task costs, and so what a running one may still need.

        The first tasks to end are the cheap ones, so what the others have spent counts as well.
        Unconfirmed costs do not, because they are whole reservations.
        """
        samples = max(1, self._cursor.paying_tasks, samples_min)
        confirmed = spending.spent_microusd - total(self._cursor.models).unconfirmed_microusd
        return max(0, confirmed) // samples

    def _is_ample(self, config: ProcessConfig, limit_microusd: int) -> bool:
        """Returns whether all tasks that may run at once could finish, even if they are costly."""
        tasks = len(self._cursor.active) + self._cursor.unstarted(config.count)
        at_once = min(tasks, config.parallel or tasks)
        left = limit_microusd - total(self._cursor.models).cost_microusd
        return at_once <= first_jobs(config, left, _AMPLE_COST_MICROUSD)

    def _covers_the_rest(
        self, config: ProcessConfig, spending: Spending, left_microusd: int
    ) -> bool:
        """Returns whether the total is likely to cover all tasks, so that none need wait.

        The margin is two standard errors, for costs whose deviation equals their mean.
        """
        cursor = self._cursor
        if not (samples := self._samples(slow_tasks=0)):
            return False
        active = len(self._running)
        ended_microusd = total(cursor.models).cost_microusd
        running_microusd = spending.spent_microusd - ended_microusd
        mean = max(ended_microusd // samples, running_microusd // active)
        needed = mean * (active + cursor.unstarted(config.count))
        return needed + 2 * needed // isqrt(samples) < left_microusd

    def _are_cheap(self, spending: Spending, left_microusd: int) -> bool:
        """Returns whether the running tasks can finish even if the estimate is far too low.

        Neither a long list nor one slow task then holds the batch back, unless it keeps spending.
        """
        if not self._samples(slow_tasks=1):
            return False
        ended_microusd = total(self._cursor.models).cost_microusd
        if spending.spent_microusd - ended_microusd > ended_microusd:
            return False
        cost = _CHEAP_FACTOR * self._expected_cost_microusd(spending)
        return cost * (len(self._running) + 1) <= left_microusd

    def _samples(self, *, slow_tasks: int) -> int:
        """Counts the ended tasks that show what one costs; 0 if they justify no further job.

        Only those before the oldest running task count, because the cheap ones end first. That
        ignores the `slow_tasks` oldest.
        """
        active = len(self._running)
        if active <= slow_tasks:
            return 0
        oldest = next(islice(self._running.values(), slow_tasks, None))
        overtakers = self._starts + 1 - oldest - (active - slow_tasks)
        samples = self._cursor.paying_tasks - overtakers
        if samples < _SAMPLES_MIN or active >= samples * _JOBS_PER_SAMPLE:
            return 0
        return samples
