"""The interface through which the core reads and writes the result of each task."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.records.api.models import Process
from maxwell.records.task_results import Command, TaskResult

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.records.call_approvals import CallUsage

NOT_RUN: Final = TaskResult(outcome="queued")
"""The result of a task before its first attempt."""


class ProvisionalResult(msgspec.Struct, frozen=True):
    """A job that was counted as failed because a node was down, and how to take that back."""

    job_id: str
    counted: Process
    before: TaskResult | None
    """The task's result without the job."""
    continued_by: Command | None = None
    """The command that would have queued the task, had its failure been final."""


class TaskResults(Protocol):
    """The results of one batch by index. The driver owns them, and need not keep them in memory."""

    def is_recorded(self) -> bool:
        """Returns False if the batch has only counts, because some of its results are missing."""
        ...

    def get(self, index: int) -> TaskResult | None: ...

    def all(self) -> Mapping[int, TaskResult]:
        """Returns every result in index order. Each pass over them may read them again."""
        ...

    def set(self, index: int, result: TaskResult) -> None: ...

    def set_all(self, results: Mapping[int, TaskResult]) -> None: ...

    def name(self, index: int) -> str:
        """Returns a task's `id`, or else the name of its job."""
        ...

    def provisional(self, index: int) -> ProvisionalResult | None: ...

    def set_provisional(self, index: int, result: ProvisionalResult | None) -> None: ...

    def all_provisional(self) -> Iterable[tuple[int, ProvisionalResult]]: ...

    def charges(self, index: int) -> dict[str, CallUsage]:
        """Returns what the account has paid for the calls of each of a task's processes."""
        ...


def taken_results(results: TaskResults, cursor: BatchCursor) -> Iterator[tuple[int, TaskResult]]:
    """Yields the index and the result of each task up to the cursor's `last_index`, by turn."""
    known = results.all()
    if cursor.shuffle is not None:
        yield from ((index, known.get(index, NOT_RUN)) for index in cursor.taken_indexes())
        return
    stored = iter(known.items())  # One pass is several times faster than a lookup for each.
    following = next(stored, None)
    for index in cursor.taken_indexes():
        if following is not None and following[0] == index:
            yield following
            following = next(stored, None)
        else:
            yield index, NOT_RUN


def is_unstarted(result: TaskResult) -> bool:
    """Returns whether a task has never left the queue, and no retry has chosen it."""
    return not (result.history or result.restarted_at or result.follow_ups)


def has_succeeded(results: TaskResults, index: int) -> bool:
    return (results.get(index) or NOT_RUN).outcome == "succeeded"
