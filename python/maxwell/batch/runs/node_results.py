"""Derives a run's results from the databases of its stopped node, without starting that node.

They are the source of its export. A run without result files, such as a killed one, has no other.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from datetime import datetime
from functools import cached_property
from heapq import merge
from itertools import groupby
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.results import NOT_RUN
from maxwell.batch.core.scores import scores_of, with_scores
from maxwell.batch.runs.results import NoResults, RunStatus, SavedJob, check_size, task_count
from maxwell.batch.runs.unfinished_batch import unfinished_batch
from maxwell.batch.runs.untrusted_database import UntrustedDatabase
from maxwell.config.batches import member_name, task_key
from maxwell.config.tasks import TaskTemplate
from maxwell.market.redo_records import FILE_BYTES
from maxwell.records.api.database_version import check_database_version
from maxwell.records.api.models import Process
from maxwell.records.api.state_dir import DATABASE_FILE, REDO_FILE
from maxwell.records.exit_archive import ARCHIVE_FILE
from maxwell.records.exit_compression import expand_record
from maxwell.records.task_results import Task, TaskResult

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.run_files import RunFiles


class _BatchRecord(msgspec.Struct):
    """The part of a node's `BatchRecord` that holds no environment."""

    tasks: TaskTemplate | None
    cursor: BatchCursor | None = None


class _Identity(msgspec.Struct):
    name: str


class _EnergyBasis(msgspec.Struct):
    provenance: str


class _Metering(msgspec.Struct):
    energy_basis: _EnergyBasis | None = None


class _JobHead(msgspec.Struct):
    """The parts of an exit's record that are read for all recent exits."""

    process: _Identity
    record: _Metering


class NodeResults:
    """The `Results` of the batch or job `name`, in the untrusted state below `folder`.

    A node's latest exits are in its state database, which has the newer version of a record. All
    others, and most of those too, are in its archive. If the node was killed, the tasks that were
    active or queued are cancelled. With `is_signed_only`, its bill omits the calls since the last
    commit.
    """

    def __init__(
        self, files: RunFiles, folder: str, name: str, *, is_signed_only: bool = False
    ) -> None:
        self._files = files
        self._name = name
        self._prefix = f"{folder}/" if folder else ""
        self._recent: dict[str, dict[int, bytes]] = {}
        """The records of the latest exits, by name and ascending number."""
        self._has_energy_meter = False
        with ExitStack() as stack:
            self._state = self._open(stack, DATABASE_FILE)
            (version,) = self._state.row("PRAGMA user_version") or (0,)
            check_database_version(files.path / self._state.name, version)
            self._archive = self._open(stack, ARCHIVE_FILE)
            self._load_recent()
            redo = None if is_signed_only else files.read(self._prefix + REDO_FILE, FILE_BYTES)
            self._unfinished = unfinished_batch(self._state, name, redo or b"", self._last_exit_s)
            self._process = self._unfinished.status if self._unfinished else self._stored_process()
            self.status: Final = self._status()
            self._databases = stack.pop_all()

    def close(self) -> None:
        self._databases.close()

    @property
    def active_pids(self) -> dict[int, int]:
        """See `UnfinishedBatch.active_pids`."""
        return self._unfinished.active_pids if self._unfinished else {}

    def tasks(self) -> Iterator[Task]:
        return self._tasks(range(1, task_count(self._process) + 1))

    def rows(self) -> Iterator[dict[str, str]]:
        return self._rows(range(1, task_count(self._process) + 1))

    def task(self, index: int) -> Task:
        return next(self._tasks(range(index, index + 1)))

    def jobs(self) -> Iterator[SavedJob]:
        recent = (
            (name, pid, record)
            for name, records in sorted(self._recent.items())
            for pid, record in records.items()
        )
        archived = self._archived("name NOT NULL")
        ordered = merge(recent, archived, key=lambda row: row[:2])
        for _, versions in groupby(ordered, key=lambda row: row[:2]):
            yield self._decode(self._archive, next(versions)[2], SavedJob)

    def jobs_named(self, name: str) -> list[SavedJob]:
        if not name.isascii():  # No job has such a name, and SQLite rejects a lone surrogate.
            return []
        records = {pid: record for _, pid, record in self._archived("name = ?", name)}
        records |= self._recent.get(name, {})
        return [self._decode(self._archive, records[pid], SavedJob) for pid in sorted(records)]

    def name(self, index: int) -> str:
        """Returns a task's ID, or else the name of its job."""
        task, template = self.task(index), self._record.tasks
        row_id = template.row_ids([list(task.values.values())])[0] if template else ""
        return row_id or task.name

    def _open(self, stack: ExitStack, name: str) -> UntrustedDatabase:
        return stack.enter_context(closing(UntrustedDatabase(self._files, self._prefix + name)))

    def _status(self) -> RunStatus:
        process = self._process
        if process.batch and process.batch.scores is None:
            results = ((task.index, task.result) for task in self.tasks())
            scores = scores_of(self.name, results)
            process = replace(process, batch=with_scores(process.batch, scores))
        return RunStatus(process=process, has_energy_meter=self._has_energy_meter)

    def _stored_process(self) -> Process:
        for _, value in self._numbered_rows("batch_results"):
            process = self._decode(self._state, value, Process)
            if process.name == self._name:
                try:
                    check_size(process)
                except ValueError as error:
                    raise self._files.error(self._state.name, error) from error
                return process
        if not (jobs := self.jobs_named(self._name)):
            raise NoResults(
                f"{self._files.path / self._state.name} has no results of {self._name!r}",
                code="MX1002",
                hint="if the run was interrupted that early, repeat the `maxwell run` command",
            )
        return replace(jobs[-1].process, batch=msgspec.UNSET)

    @cached_property
    def _record(self) -> _BatchRecord:
        row = self._state.row("SELECT value FROM batch_records WHERE key = ?", self._name)
        if row is None:
            raise self._files.error(self._state.name, f"it has no tasks of {self._name!r}")
        return self._decode(self._state, row[0], _BatchRecord)

    def _last_exit_s(self) -> float:
        """Returns the Unix time at which the newest of the exited jobs ended; 0 without any."""
        newest = ((max(records), name) for name, records in self._recent.items())
        if (found := max(newest, default=None)) is None:
            return 0
        pid, name = found
        job = self._decode(self._state, self._recent[name][pid], SavedJob).process
        return datetime.fromisoformat(job.submitted_at).timestamp() + job.age_ms / 1_000

    def _current(self, index: int, stored: TaskResult) -> TaskResult:
        if self._unfinished is not None:
            return self._unfinished.current(index, stored)
        if (cursor := self._record.cursor) is None:
            raise self._files.error(self._state.name, f"it has no totals of {self._name!r}")
        return cursor.current(index, stored)

    def _load_recent(self) -> None:
        for pid, record in self._numbered_rows("ended"):
            head = self._decode(self._state, record, _JobHead)
            self._recent.setdefault(head.process.name, {})[pid] = record
            if (basis := head.record.energy_basis) and basis.provenance == "silicon":
                self._has_energy_meter = True

    def _tasks(self, indexes: range) -> Iterator[Task]:
        results = self._task_rows("task_results", indexes, TaskResult)
        for index, values, stored in zip(indexes, self._rows(indexes), results, strict=True):
            name = member_name(self._name, index)
            result = self._current(index, stored or NOT_RUN)
            yield Task(index=index, name=name, values=values, result=result)

    def _rows(self, indexes: range) -> Iterator[dict[str, str]]:
        rows = self._task_rows("batch_tasks", indexes, list[str])
        for index, row in zip(indexes, rows, strict=True):
            columns = self._record.tasks.columns if self._record.tasks else []
            if len(row or []) != len(columns):
                raise self._files.error(self._state.name, f"task {index:,} is missing")
            yield dict(zip(columns, row or [], strict=True))

    def _task_rows[T](self, table: str, indexes: range, kind: type[T]) -> Iterator[T | None]:
        """Yields a table's value for each task, or None if it has none."""
        query = f"SELECT key, value FROM {table} WHERE key >= ? ORDER BY key"  # noqa: S608 - trusted table name
        rows = self._state.rows(query, self._key(indexes.start))
        row = next(rows, None)
        for index in indexes:
            if row is not None and row[0] == self._key(index):
                yield self._decode(self._state, row[1], kind)
                row = next(rows, None)
            else:
                yield None

    def _key(self, index: int) -> str:
        return task_key(self._name, index)

    # Crafted pages can repeat rows without end, so both scans insist on ascending keys.

    def _numbered_rows(self, table: str) -> Iterator[tuple[int, bytes]]:
        last = -1
        for key, value in self._state.rows(f"SELECT key, value FROM {table} ORDER BY key"):  # noqa: S608 - trusted table name
            if not isinstance(key, int) or key <= last:
                raise self._files.error(self._state.name, f"its table {table} is damaged")
            last = key
            yield key, value

    def _archived(self, condition: str, *values: str) -> Iterator[tuple[str, int, bytes]]:
        query = f"SELECT name, pid, record FROM exits WHERE {condition} ORDER BY name, pid"  # noqa: S608 - trusted condition
        previous = ("", 0)
        for name, pid, record in self._archive.rows(query, *values):
            if not (isinstance(name, str) and isinstance(pid, int) and (name, pid) > previous):
                raise self._files.error(self._archive.name, "its index is damaged")
            previous = name, pid
            try:
                yield name, pid, expand_record(record)
            except ValueError as error:
                raise self._files.error(self._archive.name, error) from error

    def _decode[T](self, source: UntrustedDatabase, value: bytes, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(value, type=kind)
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise self._files.error(source.name, error) from error
