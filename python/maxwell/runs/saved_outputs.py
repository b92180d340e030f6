"""Adds the outputs in a saved run's logs to its tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.api.task_outputs import EXPIRED, missing_outputs, split_log
from maxwell.records.task_results import TaskOutputs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.task_results import Task
    from maxwell.runs.saved_run import SavedRun


def with_outputs(
    run: SavedRun, *, has_judge: bool, length_max: int | None = None
) -> Iterator[Task]:
    """Yields each task with the outputs of its deciding attempt."""
    # A silent process has no log, so only its record can tell empty output from a missing file.
    # Each record serves once, so that crafted tasks cannot all repeat one large log.
    logged_bytes = {job.process.pid: job.logged_bytes() for job in run.jobs()}
    for task in run.tasks():
        attempt = task.result.deciding_attempt
        if attempt is None or not attempt.latest_pid:
            outputs = TaskOutputs()
        elif (size := logged_bytes.pop(attempt.latest_pid, None)) is None:
            outputs = missing_outputs(EXPIRED, attempt, has_judge=has_judge)
        else:
            frames = run.frames(attempt.latest_pid)
            outputs = split_log(
                frames, attempt, has_judge=has_judge, logged_bytes=size, length_max=length_max
            )
        yield replace(task, outputs=outputs)
