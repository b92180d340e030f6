"""Reads the plain files in a run's export."""

from __future__ import annotations

from contextlib import ExitStack, closing
from itertools import takewhile
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from maxwell.batch.runs.job_lines import JobLine, JobReader
from maxwell.batch.runs.results import SCHEMA, RunStatus, SavedJob, check_size, task_count
from maxwell.batch.runs.sorted_lines import SortedLines
from maxwell.errors import ConfigError
from maxwell.records.run_directory import JOBS_FILE, STATUS_FILE, TASKS_FILE
from maxwell.records.task_results import Task

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.run_files import RunFiles

T = TypeVar("T")


class _Header(msgspec.Struct):
    schema: str


class ResultFiles:
    """The `Results` in a run's `saved` directory, whose status file has the content `status`."""

    def __init__(self, files: RunFiles, status: bytes) -> None:
        self._files = files
        self._complete = JobReader(files).job
        self.status: Final = _decode_status(files, status)
        with ExitStack() as stack:
            self._tasks = self._open(stack, TASKS_FILE, Task)
            self._jobs = self._open(stack, JOBS_FILE, JobLine)
            self._open_files = stack.pop_all()

    def close(self) -> None:
        self._open_files.close()

    def tasks(self) -> Iterator[Task]:
        records = self._tasks.records()
        for index in range(1, task_count(self.status.process) + 1):
            yield self._expect(index, next(records, None))
        if next(records, None) is not None:
            raise self._files.error(TASKS_FILE, "it has more tasks than the batch")

    def rows(self) -> Iterator[dict[str, str]]:
        return (task.values for task in self.tasks())

    def task(self, index: int) -> Task:
        records = self._tasks.skipping(lambda task: task.index < index)
        return self._expect(index, next(records, None))

    def jobs(self) -> Iterator[SavedJob]:
        return map(self._complete, self._jobs.records())

    def jobs_named(self, name: str) -> list[SavedJob]:
        records = self._jobs.skipping(lambda job: job.process.name < name)
        return list(map(self._complete, takewhile(lambda job: job.process.name == name, records)))

    def _open(self, stack: ExitStack, name: str, kind: type[T]) -> SortedLines[T]:
        lines = stack.enter_context(closing(SortedLines(self._files, name, kind)))
        if lines.size_bytes != self.status.sizes.get(name):
            raise self._files.error(name, "its size has changed since the run was saved")
        return lines

    def _expect(self, index: int, task: Task | None) -> Task:
        if task is None or task.index != index:
            raise self._files.error(TASKS_FILE, f"task {index:,} is missing")
        return task


def _decode_status(files: RunFiles, data: bytes) -> RunStatus:
    try:
        if (schema := msgspec.json.decode(data, type=_Header).schema) != SCHEMA:
            raise ConfigError(
                f"{files.path / STATUS_FILE} has the format {schema[:40]!r}, and this version of "
                f"Maxwell reads only {SCHEMA}",
                code="MX2009",
                hint="upgrade Maxwell",
            )
        status = msgspec.json.decode(data, type=RunStatus)
        check_size(status.process)
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise files.error(STATUS_FILE, error) from error
    return status
