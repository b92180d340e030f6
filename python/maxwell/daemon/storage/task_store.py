"""Stores each batch's task list and results, which outlive the batch so that it can be retried.

Rows are keyed by the batch's name and read on demand, so a finished batch needs no memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.tasks import TaskTemplate
from maxwell.daemon.storage.batch_state import BatchCursor
from maxwell.records.task_results import TaskResult

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.daemon.storage.database import Store

_SEPARATOR: Final = "/"
"""It cannot be part of a name."""


class BatchRecord(msgspec.Struct, frozen=True):
    """What a retry needs. It stays on the node that the batch was submitted to.

    Attributes:
        submitted_s: distinguishes the batch from others of its name, which may be adopted.
        submission: the JSON of its `Submission`, without tasks and secrets; empty if there is
            nothing to retry.
        cursor: the final progress; None until the batch has finished here.
    """

    submitted_s: float
    count: int
    tasks: TaskTemplate | None
    submission: str
    cursor: BatchCursor | None = None


class TaskStore:
    """The tables of batches' records, task lists and results."""

    def __init__(self, store: Store) -> None:
        self._records = store.table("batch_records", BatchRecord, has_secrets=True)
        self._rows = store.table("batch_tasks", list[str])
        self._results = store.table("task_results", TaskResult)

    def record(self, batch: str) -> BatchRecord | None:
        return self._records.get(batch)

    def save(self, batch: str, record: BatchRecord) -> None:
        del self._records[batch]  # A deletion erases the variables of the old one.
        self._records[batch] = record

    def add_rows(self, batch: str, rows: Sequence[list[str]]) -> None:
        for index, row in enumerate(rows, start=1):
            self._rows[_key(batch, index)] = row

    def row(self, batch: str, index: int) -> list[str] | None:
        return self._rows.get(_key(batch, index))

    def result(self, batch: str, index: int) -> TaskResult | None:
        return self._results.get(_key(batch, index))

    def set_result(self, batch: str, index: int, result: TaskResult) -> None:
        self._results[_key(batch, index)] = result

    def forget_rows(self, batch: str) -> None:
        """Deletes a batch's task list, and keeps its results."""
        self._rows.delete_prefix(batch + _SEPARATOR)

    def forget(self, batch: str) -> None:
        """Deletes everything about a batch."""
        if self._records.get(batch) is not None:
            del self._records[batch]
            self._rows.delete_prefix(batch + _SEPARATOR)
            self._results.delete_prefix(batch + _SEPARATOR)


def _key(batch: str, index: int) -> str:
    return f"{batch}{_SEPARATOR}{index:06}"
