"""Decides which tasks of a finished batch run again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.escalation import StepQueues
from maxwell.batch.core.index_queue import IndexQueue
from maxwell.batch.core.results import NOT_RUN, unsolved
from maxwell.batch.core.total import Spending, describe_shortfall

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult


class Retry:
    """A planned retry, which changes nothing until `start`.

    It leaves out the tasks that have succeeded, that may still be running on a node that is down,
    or that have failed an escalation's last step.

    Args:
        ended: the cursor with which the batch finished.
        results: its results.
    """

    def __init__(self, ended: BatchCursor, results: TaskResults) -> None:
        self._results = results
        self._cursor: Final = ended.for_retry()
        self._requeued: dict[int, TaskResult] = {}
        if ended.steps:
            self._continue_steps(ended.last_index)
        elif ended.provisional:
            self._skip_provisional()

    def _continue_steps(self, last_index: int) -> None:
        """Queues each task of an escalation for the step that it has reached."""
        cursor = self._cursor
        for index, result in unsolved(self._results, last_index):
            has_step = result.next_step < len(cursor.steps)
            if has_step and self._results.provisional(index) is None:
                self._requeued[index] = replace(result, outcome="queued")
            else:
                cursor.add_failure(index, None, result)
        cursor.last_index = last_index
        cursor.skipped = 0
        cursor.requeued = len(self._requeued)

    def _skip_provisional(self) -> None:
        for index, provisional in self._results.all_provisional():
            result = self._results.get(index) or NOT_RUN
            self._cursor.add_failure(index, provisional.counted, result)
            self._cursor.skipped += 1

    def shortfall(self, config: ProcessConfig) -> str | None:
        """Explains why the total of `config` has no room for any attempt, or returns None."""
        if self._cursor.steps:
            queue = StepQueues(self._cursor, self._requeued.items())
        else:
            queue = IndexQueue(self._cursor, self._results)
        spending = Spending(self._cursor.total_spent_microusd)
        if queue.has_room(config, spending):
            return None
        cost = queue.describe_cost(config, spending)
        return describe_shortfall(repr(config.name), config, spending, cost)

    def start(self) -> BatchCursor:
        """Queues the tasks, and returns the cursor from which the batch continues."""
        for index, result in self._requeued.items():
            self._results.set(index, result)
        return self._cursor
