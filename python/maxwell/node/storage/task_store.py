"""Stores each batch's task list and results, which outlive the batch so that it can be retried.

Rows are keyed by the batch's name and read on demand, so a finished batch needs no memory.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import asdict, replace

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.results import ProvisionalResult
from maxwell.batch.core.template import BatchTemplate
from maxwell.batch.core.versions import TrackedCode
from maxwell.config.batches import member_name, task_index, task_key
from maxwell.config.job_names import split_grant_suffix
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import TaskTemplate
from maxwell.records.call_approvals import CallUsage
from maxwell.records.private_terms import PrivateTerms
from maxwell.records.task_results import TaskAttempt, TaskResult

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from maxwell.node.storage.database import Store, Table

_SEPARATOR: Final = "/"
"""It cannot be part of a name."""


class BatchRecord(msgspec.Struct, frozen=True):
    """The stored inputs of a retry. It follows the batch's account if it `is_replicated`.

    Attributes:
        submitted_s: distinguishes the batch from others of its name, which may be adopted.
        submission: the JSON of its `Submission`, without tasks and secrets; empty if it can
            never run again. It is encrypted if the variables of the batch's jobs are. Raising the
            total does not change it; see `with_total`.
        cursor: the final progress; None until the batch has finished.
        home: the node from which its account was adopted, or an empty string.
        is_replicated: whether the record, the list and the results are part of the home's ledger.
        template: what is needed to correct provisional results after the batch has finished.
        carried: the JSON of a `JobRow` that names the archive of its `--carry` directory.
        judge_digest: reveals a changed judge, although `submission` may be encrypted. None if
            not recorded.
        is_held: whether the node's owner has paused a grant's batch. Unlike the cursor's
            `paused_by`, it outlasts a kill by the holder.
        code: that of its template.
        private_terms: None if a release up to 0.6.0 wrote the record.
    """

    submitted_s: float
    count: int
    tasks: TaskTemplate | None
    submission: str
    cursor: BatchCursor | None = None
    home: str = ""
    is_replicated: bool = False
    template: BatchTemplate | None = None
    carried: str = ""
    judge_digest: str | None = None
    is_held: bool = False
    code: TrackedCode | None = None
    private_terms: PrivateTerms | None = None


class _StoredAttempt(TaskAttempt, frozen=True, kw_only=True, omit_defaults=True):
    """An attempt whose JSON has half the size."""


def _without_defaults(result: TaskResult) -> TaskResult:
    return replace(result, history=tuple(_StoredAttempt(**asdict(one)) for one in result.history))


class TaskChanges(msgspec.Struct):
    """The changes to replicated batches, by name."""

    records: set[str] = set()
    lists: set[str] = set()
    """The batches whose lists and results were replaced or deleted as a whole."""
    results: set[tuple[str, int]] = set()


class TaskStore:
    """The tables of batches' records, task lists and results.

    Attributes:
        replicated: the `home` of each batch that `is_replicated`.
        changes: None unless a `TaskExporter` collects them.
    """

    def __init__(self, store: Store) -> None:
        self._records = store.table("batch_records", BatchRecord, has_secrets=True)
        self._rows = store.table("batch_tasks", list[str])
        self._results = store.table("task_results", TaskResult)
        self._results.stored_form = _without_defaults
        self._provisional = store.table("provisional_results", ProvisionalResult, is_binding=True)
        self._charges = store.table("task_charges", dict[str, CallUsage])
        records = self._records.load()
        self._submitted_s = {name: record.submitted_s for name, record in records.items()}
        self.replicated: Final[dict[str, str]] = {
            name: record.home for name, record in records.items() if record.is_replicated
        }
        self._result_bounds = dict.fromkeys(records, sys.maxsize)
        """An index above which a batch has no results, so that new tasks need no query."""
        self.changes: TaskChanges | None = None

    def record(self, batch: str) -> BatchRecord | None:
        return self._records.get(batch)

    def own_record(self, batch: str, submitted_s: float) -> BatchRecord | None:
        """Returns a batch's record, unless it has none or that of an earlier namesake."""
        return self._records.get(batch) if self.has_own_record(batch, submitted_s) else None

    def has_own_record(self, batch: str, submitted_s: float) -> bool:
        """Returns whether `own_record` would find a record, without reading it."""
        return self._submitted_s.get(batch) == submitted_s

    def save(self, batch: str, record: BatchRecord) -> None:
        del self._records[batch]  # A deletion erases the variables of the old one.
        self._records[batch] = record
        self._submitted_s[batch] = record.submitted_s
        before = self.replicated.pop(batch, None)
        if record.is_replicated:
            self.replicated[batch] = record.home
        if self.changes is not None:
            self.changes.records.add(batch)
            if before != self.replicated.get(batch):
                self.changes.lists.add(batch)

    def add_rows(self, batch: str, rows: Sequence[list[str]], *, after: int = 0) -> None:
        indexes = range(after + 1, after + 1 + len(rows))
        self._rows.set_all(_KeyedRows(batch, indexes, lambda index: rows[index - indexes.start]))
        if rows and self.changes is not None and batch in self.replicated:
            self.changes.lists.add(batch)

    def rows(self, batch: str) -> EncodedRows:
        """Returns a committed task list."""
        return EncodedRows(self.scan_rows(batch))

    def scan_rows(self, batch: str) -> Iterator[list[str]]:
        """Reads only as much of a task list as the caller takes."""
        return (row for _, row in self._rows.scan(batch + _SEPARATOR))

    def row(self, batch: str, index: int) -> list[str] | None:
        return self._rows.get(task_key(batch, index))

    def result(self, batch: str, index: int) -> TaskResult | None:
        if index > self._result_bounds.get(batch, 0):
            return None
        return self._results.get(task_key(batch, index))

    def results(self, batch: str) -> Mapping[int, TaskResult]:
        """Returns all results of a batch, in index order."""
        return _ResultsView(self._results, batch)

    def set_result(self, batch: str, index: int, result: TaskResult) -> None:
        self._results[task_key(batch, index)] = result
        self._result_bounds[batch] = max(index, self._result_bounds.get(batch, 0))
        self._note_result(batch, index)

    def set_results(self, batch: str, results: Mapping[int, TaskResult]) -> None:
        """Like `set_result` for each, without copying them."""
        indexes = array("I", sorted(results))
        self._results.set_all(_KeyedRows(batch, indexes, results.__getitem__))
        self._result_bounds[batch] = max([*indexes[-1:], self._result_bounds.get(batch, 0)])
        for index in indexes:
            self._note_result(batch, index)

    def provisional(self, batch: str, index: int) -> ProvisionalResult | None:
        return self._provisional.get(task_key(batch, index))

    def set_provisional(self, batch: str, index: int, result: ProvisionalResult | None) -> None:
        self._provisional.apply({task_key(batch, index): result})
        self._note_result(batch, index)

    def charges(self, batch: str, index: int) -> dict[str, CallUsage]:
        """Returns what the account has paid for a task's calls, by share or local process ID."""
        return self._charges.get(task_key(batch, index)) or {}

    def set_charges(self, batch: str, index: int, charges: dict[str, CallUsage]) -> None:
        self._charges[task_key(batch, index)] = charges
        self._note_result(batch, index)

    def _note_result(self, batch: str, index: int) -> None:
        if self.changes is not None and batch in self.replicated:
            self.changes.results.add((batch, index))

    def all_provisional(self) -> Iterator[tuple[str, int, ProvisionalResult]]:
        """Yields the committed provisional results, with their batches and indexes."""
        for key, result in self._provisional.load().items():
            yield key.partition(_SEPARATOR)[0], task_index(key), result

    def encoded_rows(self, batch: str) -> bytes:
        """Returns a committed task list as JSON."""
        return b"[%b]" % b",".join(row for _, row in self._rows.encoded(batch + _SEPARATOR))

    def encoded_results(self, batch: str) -> list[dict[int, bytes]]:
        """Returns the JSON of a batch's committed results, provisional results and charges."""
        return [
            {task_index(key): value for key, value in table.encoded(batch + _SEPARATOR)}
            for table in (self._results, self._provisional, self._charges)
        ]

    def put(
        self,
        batch: str,
        record: BatchRecord,
        rows: Sequence[list[str]],
        results: Mapping[int, TaskResult],
        provisional: Mapping[int, ProvisionalResult],
    ) -> None:
        """Replaces everything about a batch."""
        self.forget(batch)
        self.add_rows(batch, rows)
        for index, result in results.items():
            self.set_result(batch, index, result)
        for index, one in provisional.items():
            self.set_provisional(batch, index, one)
        self.save(batch, record)

    def forget_rows(self, batch: str) -> None:
        """Deletes a batch's task list, and keeps its results."""
        self._rows.delete_prefix(batch + _SEPARATOR)

    def forget(self, batch: str) -> None:
        """Deletes everything about a batch."""
        if self._submitted_s.pop(batch, None) is not None:
            del self._records[batch]
            self._result_bounds.pop(batch, None)
            for table in (self._rows, self._results, self._provisional, self._charges):
                table.delete_prefix(batch + _SEPARATOR)
            if self.replicated.pop(batch, None) is not None and self.changes is not None:
                self.changes.lists.add(batch)


class StoredResults:
    """The `TaskResults` of the batch with a name and a time of submission."""

    def __init__(self, store: TaskStore, batch: str, submitted_s: float) -> None:
        self._store = store
        self._batch = batch
        self._submitted_s = submitted_s
        self._tasks: TaskTemplate | None = None

    def is_recorded(self) -> bool:
        return self._store.has_own_record(self._batch, self._submitted_s)

    def get(self, index: int) -> TaskResult | None:
        return self._store.result(self._batch, index)

    def all(self) -> Mapping[int, TaskResult]:
        return self._store.results(self._batch)

    def set(self, index: int, result: TaskResult) -> None:
        self._store.set_result(self._batch, index, result)

    def set_all(self, results: Mapping[int, TaskResult]) -> None:
        self._store.set_results(self._batch, results)

    def name(self, index: int) -> str:
        row = self._store.row(self._batch, index)
        if row and self._tasks is None:  # The record can have the digests of many files.
            record = self._store.own_record(self._batch, self._submitted_s)
            self._tasks = record and record.tasks
        row_id = self._tasks.row_ids([row])[0] if self._tasks and row else ""
        return row_id or member_name(split_grant_suffix(self._batch)[0], index)

    def provisional(self, index: int) -> ProvisionalResult | None:
        return self._store.provisional(self._batch, index)

    def set_provisional(self, index: int, result: ProvisionalResult | None) -> None:
        self._store.set_provisional(self._batch, index, result)

    def all_provisional(self) -> Iterator[tuple[int, ProvisionalResult]]:
        for batch, index, committed in self._store.all_provisional():
            if batch == self._batch and self.provisional(index) is not None:
                yield index, committed

    def charges(self, index: int) -> dict[str, CallUsage]:
        return self._store.charges(self._batch, index)


class _ResultsView(Mapping[int, TaskResult]):
    """A batch's results, which are read on demand so that they need no memory."""

    def __init__(self, table: Table[str, TaskResult], batch: str) -> None:
        self._table = table
        self._batch = batch

    def __getitem__(self, index: int) -> TaskResult:
        if (result := self._table.get(task_key(self._batch, index))) is None:
            raise KeyError(index)
        return result

    def __iter__(self) -> Iterator[int]:
        return (index for index, _ in self.items())

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def items(self) -> Iterator[tuple[int, TaskResult]]:  # pyright: ignore[reportIncompatibleMethodOverride] - one query serves many
        rows = self._table.scan(self._batch + _SEPARATOR)
        return ((task_index(key), result) for key, result in rows)

    def values(self) -> Iterator[TaskResult]:  # pyright: ignore[reportIncompatibleMethodOverride] - likewise
        return (result for _, result in self.items())


class _KeyedRows[T](Mapping[str, T]):
    """A batch's rows by their keys. `indexes` ascend, and `row` takes one of them."""

    def __init__(self, batch: str, indexes: Sequence[int], row: Callable[[int], T]) -> None:
        self._batch = batch
        self._indexes = indexes
        self._row = row

    def __getitem__(self, key: str) -> T:
        if key.partition(_SEPARATOR)[0] == self._batch:
            position = bisect_left(self._indexes, index := task_index(key))
            if index in self._indexes[position : position + 1]:
                return self._row(index)
        raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        return (task_key(self._batch, index) for index in self._indexes)

    def __len__(self) -> int:
        return len(self._indexes)
