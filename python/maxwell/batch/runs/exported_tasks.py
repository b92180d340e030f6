"""Reads a batch's tasks with their outputs, for an export or a page."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.runs.saved_process import SavedProcess
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.records.api.task_outputs import has_judge, missing_outputs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.runs.views import ProcessView
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.task_results import Task

_UNKNOWN_PARAMETER: Final = "MX1001"
_OLD_NODE: Final = "the batch's node runs an earlier release; use `maxwell logs`"


def batch_status(batch: ProcessView) -> tuple[Process, BatchProgress]:
    """Returns a batch's status and progress, and raises `ConfigError` for a single job."""
    status = batch.info()
    if not status.batch:
        raise ConfigError(
            f"{batch.name!r} is not a batch",
            code="MX1009",
            hint=f"use `maxwell why {batch.name}` for a single job",
        )
    return status, status.batch


def all_tasks(tasks: Iterator[Task], name: str, count: int) -> Iterator[Task]:
    """Yields a batch's tasks, and raises `NodeError` if fewer than `count` arrive."""
    received = 0
    for task in tasks:
        received += 1
        yield task
    if received < count:
        raise NodeError(
            f"the table of {name!r} broke off after {received:,} of {count:,} tasks",
            code="MX2001",
            hint="check the node with `maxwell status`, and run the command again",
        )


def exported_tasks(batch: ProcessView, length_max: int | None = None) -> Iterator[Task]:
    """Yields each task with its outputs, or with marks if its node cannot list them.

    A saved run shortens them to `length_max` as it reads them, which saves memory.
    """
    if isinstance(batch, SavedProcess):
        yield from batch.tasks(outputs=True, length_max=length_max)
        return
    try:
        yield from batch.tasks(outputs=True)
    except MaxwellError as error:
        if error.code != _UNKNOWN_PARAMETER:
            raise
        yield from _with_marks(batch)


def _with_marks(batch: ProcessView) -> Iterator[Task]:
    is_judged = has_judge(batch.info())
    for task in batch.tasks():
        if (attempt := task.result.deciding_attempt) is None:
            yield task
        else:
            yield replace(task, outputs=missing_outputs(_OLD_NODE, attempt, has_judge=is_judged))
