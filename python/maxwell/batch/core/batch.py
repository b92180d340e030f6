"""One batch: its driver asks which attempt starts next, and reports how each has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.charges import apply_charges
from maxwell.batch.core.escalation import StepQueues, requeued
from maxwell.batch.core.index_queue import IndexQueue
from maxwell.batch.core.results import NOT_RUN, unsolved
from maxwell.batch.core.stop_rules import after_failure
from maxwell.batch.core.total import describe_shortfall
from maxwell.batch.core.verdicts import blocker_of, task_result
from maxwell.records.exit_causes import Cancellation

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.batch.core.task_queue import TaskQueue
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.batch.core.total import Spending
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult


class Batch:
    """Applies a batch's rules to its state, which the driver stores after each change.

    Attributes:
        template: its settings and its total.
        cursor: its progress.
        results: the result of each task.
        has_finished: whether it is loaded only to correct a result, and so starts nothing.
    """

    def __init__(
        self,
        template: BatchTemplate,
        cursor: BatchCursor,
        results: TaskResults,
        *,
        has_finished: bool = False,
    ) -> None:
        self.template = template
        self.cursor: Final = cursor
        self.results: Final = results
        self.has_finished: Final = has_finished
        self._queue = self._build_queue()

    def _build_queue(self) -> TaskQueue:
        if self.cursor.steps and not self.has_finished:
            return StepQueues(self.cursor, unsolved(self.results, self.cursor.last_index))
        return IndexQueue(self.cursor, self.results)

    def reload_queue(self) -> None:
        """Takes up results that were changed other than by `end_attempt`."""
        self._queue = self._build_queue()

    @property
    def config(self) -> ProcessConfig:
        return self.template.config

    @property
    def queued(self) -> int:
        """The number of tasks that wait for an attempt."""
        return self.cursor.queued(self.config.count)

    @property
    def has_next(self) -> bool:
        """Whether a task is queued, and `parallel` leaves a slot for it."""
        return self.queued > 0 and len(self.cursor.active) < (self.config.parallel or 0)

    @property
    def has_work(self) -> bool:
        """Whether any task is queued or active."""
        return self.queued > 0 or bool(self.cursor.active)

    def result(self, index: int) -> TaskResult:
        """Returns a task's result without its active attempt, whose number and step it has."""
        return self.results.get(index) or NOT_RUN

    # The total.

    def total_has_room(self, spending: Spending) -> bool:
        """Returns whether the total is likely to cover another attempt. Requires `has_next`."""
        return self._queue.has_room(self.config, spending)

    def stop_at_total(self, spending: Spending) -> None:
        """Cancels the queued tasks, because the total has no room although none is active."""
        cost = self._queue.describe_cost(self.config, spending)
        reason = describe_shortfall("it", self.config, spending, cost)
        self.cursor.cancel(Cancellation("bankrupt", reason, "spend_max"))

    def raise_total(self, microusd: int, *, has_job_limit: bool) -> None:
        """Sets the total, and restores a queue that the old one cancelled.

        Unless the batch `has_job_limit`, the total is also each job's `spend_max`.
        """
        config = replace(self.config, total_spend_max_microusd=microusd)
        if not has_job_limit:
            config = replace(config, spend_max_microusd=microusd)
        self.template = replace(self.template, config=config)
        if self.cursor.is_stopped_by_total:
            self.cursor.restore_queue()

    # Attempts.

    def start_attempt(self, spending: Spending) -> int:
        """Makes the next task active, and returns its index. Requires `total_has_room`."""
        return self._queue.take(self.config, spending)

    def add_process(self, index: int, exited: Process) -> None:
        """Adds the credits and bits of a process. Unlike costs, a job's status omits restarts'."""
        self.cursor.add_process(exited)
        if exited.bits_q32 and self.results.is_recorded():
            before = self.result(index)
            self.results.set(index, replace(before, bits_q32=before.bits_q32 + exited.bits_q32))

    def end_attempt(
        self, index: int, exited: Process | None, problem: str = "", *, blames_node: bool = False
    ) -> None:
        """Records the end of a job that will not restart, and decides what follows from it.

        Args:
            index: the job's task.
            exited: its final status, or None if it could not be started.
            problem: why it could not be started.
            blames_node: whether its node may have made it fail, so that the failure says nothing
                about the task or the batch.
        """
        result = self.record_attempt(index, exited, problem, blames_node=blames_node)
        if self.template.tasks is not None:
            self.cursor.add_curve_point(result.history[-1].step)
        self._queue.finish(index, result)
        if blames_node:
            return
        self.cursor.count_in_row(result)
        if result.outcome != "succeeded" and self.queued > 0:
            self._apply_stop_rules(exited, result)

    def record_attempt(
        self, index: int, exited: Process | None, problem: str = "", *, blames_node: bool = False
    ) -> TaskResult:
        """The part of `end_attempt` that a correction repeats: stores and counts the result."""
        result = task_result(self.template, self.result(index), exited, problem)
        if self._may_requeue(index):
            result = requeued(result, len(self.cursor.steps), blames_node=blames_node)
        if self.results.is_recorded():
            self.results.set(index, result)
        self.cursor.finish(index, exited, result)
        apply_charges(self.results, self.cursor, index)
        return result

    def _may_requeue(self, index: int) -> bool:
        if self.has_finished or not self.cursor.steps:
            return False
        return self.results.provisional(index) is None  # Otherwise, its job may still be running.

    def _apply_stop_rules(self, exited: Process | None, result: TaskResult) -> None:
        blocker = blocker_of(exited) if self.template.heeds_blockers else ""
        cancellation = after_failure(self.config, self.cursor, result, blocker)
        if cancellation is not None:
            is_total = blocker == "total" and cancellation.cause == "spend_max"
            self.cursor.cancel(cancellation, is_total=is_total)
