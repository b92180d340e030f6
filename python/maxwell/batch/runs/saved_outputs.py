"""Adds the outputs in a saved run's logs to its tasks."""

from __future__ import annotations

from array import array
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.api.task_outputs import EXPIRED, missing_outputs, split_log
from maxwell.records.task_results import TaskOutputs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.runs.results import ExportSource
    from maxwell.records.task_results import Task

_PAGE_SIZE: Final = 128
_SIZE_MAX: Final = (1 << 31) - 1


class _LogSizes:
    """A size for each PID, in four bytes. A `dict` would take a hundred."""

    def __init__(self) -> None:
        self._pages = defaultdict[int, "array[int]"](lambda: array("i", [-1] * _PAGE_SIZE))

    def put(self, pid: int, size_bytes: int) -> None:
        self._pages[pid // _PAGE_SIZE][pid % _PAGE_SIZE] = min(max(0, size_bytes), _SIZE_MAX)

    def pop(self, pid: int) -> int | None:
        page, place = self._pages[pid // _PAGE_SIZE], pid % _PAGE_SIZE
        size_bytes, page[place] = page[place], -1
        return None if size_bytes < 0 else size_bytes


def with_outputs(
    run: ExportSource, *, has_judge: bool, length_max: int | None = None
) -> Iterator[Task]:
    """Yields each task with the outputs of its deciding attempt."""
    # A silent process has no log, so only its record can tell empty output from a missing file.
    # Each record serves once, so that crafted tasks cannot all repeat one large log.
    logged_bytes = _LogSizes()
    for job in run.jobs():
        logged_bytes.put(job.process.pid, job.logged_bytes())
    for task in run.tasks():
        attempt = task.result.deciding_attempt
        if attempt is None or not attempt.latest_pid:
            outputs = TaskOutputs()
        elif (size := logged_bytes.pop(attempt.latest_pid)) is None:
            outputs = missing_outputs(EXPIRED, attempt, has_judge=has_judge)
        else:
            frames = run.frames(attempt.latest_pid)
            outputs = split_log(
                frames, attempt, has_judge=has_judge, logged_bytes=size, length_max=length_max
            )
        yield replace(task, outputs=outputs)
