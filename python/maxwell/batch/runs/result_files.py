"""Reads the plain files in a run's export."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from itertools import takewhile
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.runs.job_lines import JobLine, JobReader
from maxwell.batch.runs.results import (
    RECORD_BYTES_MAX,
    SCHEMA,
    RunStatus,
    SavedJob,
    check_size,
    task_count,
)
from maxwell.errors import ConfigError
from maxwell.records.run_directory import JOBS_FILE, STATUS_FILE, TASKS_FILE
from maxwell.records.task_results import Task

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.records.run_files import RunFiles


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

    def _open[T](self, stack: ExitStack, name: str, kind: type[T]) -> SortedLines[T]:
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


class SortedLines[T]:
    """An untrusted file of records. Several iterations can be in progress at once.

    Raises:
        ConfigError: MX1002 if the file is missing or damaged.
    """

    def __init__(self, files: RunFiles, name: str, kind: type[T]) -> None:
        self._files = files
        self._name = name
        self._decoder = msgspec.json.Decoder(kind)
        self._file = files.require(name)
        self.size_bytes = os.fstat(self._file.fileno()).st_size

    def close(self) -> None:
        self._file.close()

    def records(self, start: int = 0) -> Iterator[T]:
        """Yields the records from the line that begins at an offset."""
        while line := self._line(start):
            start += len(line)
            yield self._decode(line)

    def skipping(self, is_before: Callable[[T], bool]) -> Iterator[T]:
        """Yields the records from the first that is not `is_before`, found by bisection."""
        low, high = 0, self.size_bytes  # `low` is always the beginning of a line.
        while low < high:
            middle = (low + high) // 2
            # Skip to the first line that begins at or after `middle`.
            start = low if middle == low else middle - 1 + len(self._line(middle - 1))
            line = self._line(start) if start < high else b""
            if line and is_before(self._decode(line)):
                low = start + len(line)
            else:
                high = middle
        return self.records(low)

    def _line(self, start: int) -> bytes:
        try:
            self._file.seek(start)
            line = self._file.readline(RECORD_BYTES_MAX)
        except OSError as error:
            raise self._files.error(self._name, error.strerror) from error
        if line and not line.endswith(b"\n"):
            raise self._files.error(self._name, "a line is incomplete or too long")
        return line

    def _decode(self, line: bytes) -> T:
        try:
            return self._decoder.decode(line)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise self._files.error(self._name, error) from error
