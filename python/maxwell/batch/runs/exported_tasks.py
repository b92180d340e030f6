"""Reads a batch's tasks with their outputs, for an export or a page."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.runs.saved_process import SavedProcess
from maxwell.errors import ConfigError, NodeError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.task_results import Task


def batch_status(batch: ProcessReader) -> tuple[Process, BatchProgress]:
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


def exported_tasks(batch: ProcessReader, length_max: int | None = None) -> Iterator[Task]:
    """Returns the tasks with their outputs.

    A saved run shortens them to `length_max` as it reads them, which saves memory.
    """
    if isinstance(batch, SavedProcess):
        return batch.tasks(outputs=True, length_max=length_max)
    return batch.tasks(outputs=True)
