"""Chooses the next task of a batch that does not escalate: the next in its list."""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING

from maxwell.batch.core.cost_samples import CostSamples
from maxwell.batch.core.results import has_succeeded
from maxwell.batch.core.total import (
    RUNNING_FACTOR,
    Spending,
    early_jobs,
    has_soft_room,
    trusted_jobs,
)
from maxwell.records.model_bill import total
from maxwell.units import format_cost

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult


class IndexQueue:
    """The `TaskQueue` that gives each task one attempt, in the order of their turns."""

    def __init__(self, cursor: BatchCursor, results: TaskResults) -> None:
        self._cursor = cursor
        self._results = results
        self._waiting: list[int] = []
        """A heap of turns."""
        self._samples = CostSamples(*self._ended())

    def add_waiting(self, index: int, result: TaskResult) -> None:
        del result
        heappush(self._waiting, self._cursor.turn_of(index))

    def add_running(self, index: int, result: TaskResult) -> None:
        del result
        self._samples.on_start(index)

    def has_attempt(self, count: int) -> bool:
        return bool(self._cursor.untouched(count) or self._waiting)

    def take(self, config: ProcessConfig, spending: Spending) -> int:
        del config, spending
        cursor = self._cursor
        # Only a retry that an old release has stored has `skipped` tasks to pass over.
        while not self._waiting and cursor.skipped and self._is_skipped(cursor.last_index + 1):
            cursor.skipped -= 1
            cursor.last_index += 1
        index = cursor.start(heappop(self._waiting) if self._waiting else cursor.last_index + 1)
        self._samples.on_start(index)
        return index

    def _is_skipped(self, index: int) -> bool:
        return has_succeeded(self._results, index) or self._results.provisional(index) is not None

    def finish(self, index: int) -> None:
        self._samples.on_end(index, *self._ended())

    def describe_cost(self, config: ProcessConfig, spending: Spending) -> str:
        del config
        cost = format_cost(self._expected_cost_microusd(spending.spent_microusd))
        return f"a task costs about {cost}, including failed attempts"

    def has_room(self, config: ProcessConfig, spending: Spending) -> bool:
        """Starts a task if the samples allow it, or else by the more cautious rules of `total`."""
        if (limit := config.total_spend_max_microusd) is None:
            return True
        left, running = spending.left_microusd(limit), self._samples.running
        ended, ended_microusd = self._ended()
        if config.has_soft_limit:
            mean = ended_microusd // max(1, ended)
            return has_soft_room(self._cursor, spending, left, mean * running)
        running_microusd = spending.spent_microusd - ended_microusd
        if self._samples.has_room(ended, ended_microusd, running_microusd, left):
            return True
        if running < early_jobs(config, spending, left):  # As many as may start at an assumed cost.
            # The first to end must not be expected to cost what thousands have spent together.
            ended_mean = self._expected_cost_microusd(ended_microusd)
            cost = max(ended_mean, running_microusd // max(1, running))
        elif running < trusted_jobs(config, self._cursor, spending, left):
            cost = self._expected_cost_microusd(spending.spent_microusd)
        else:
            return False
        # The total must cover the new task, and a reserve for each running one.
        return max(1, cost * (1 + RUNNING_FACTOR * running)) <= left

    def _ended(self) -> tuple[int, int]:
        """Returns the number of jobs that paid to run to their end, and the cost of all ended."""
        return self._cursor.paying_tasks, total(self._cursor.models).cost_microusd

    def _expected_cost_microusd(self, spent_microusd: int) -> int:
        """Estimates what a task costs, and so what a running one may still need.

        The first tasks to end are the cheap ones, so what the others have spent counts as well.
        Unconfirmed costs do not, because they are whole reservations.
        """
        confirmed = spent_microusd - total(self._cursor.models).unconfirmed_microusd
        return max(0, confirmed) // max(1, self._cursor.paying_tasks)
