"""Tells the user how a `resume` keeps or lifts the limit of a pilot."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.variants import original_task
from maxwell.records.api.batch_progress import progress_of, scores_of
from maxwell.units import format_count

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress, Process


def pilot_option(progress: BatchProgress) -> str:
    """Returns the option that keeps a `resume` within the pilot, after a space; or else nothing."""
    if progress.tasks_max is None:
        return ""
    return f" --tasks-max {original_task(progress.vary, progress.tasks_max)}"


def lifted_limit_notice(batch: Process, *, ends_pick: bool = False) -> str:
    """Says what a `resume` without `--tasks-max` runs, if the pilot is unfinished; otherwise empty.

    `ends_pick` says that it has `--pick none`, for which the skipped rows are unfinished too.
    """
    progress = progress_of(batch)
    rows = progress.count - progress.succeeded - scores_of(progress).unsolved.count
    in_pilot = rows - progress.outside_pilot  # Both count only unfinished rows.
    if progress.tasks_max is None or in_pilot <= (0 if ends_pick else progress.skipped):
        return ""
    limit = format_count(original_task(progress.vary, progress.tasks_max), "task")
    remaining = format_count(rows, "run" if progress.vary else "task")
    if progress.pick is not None and not ends_pick:
        remaining = f"up to {remaining}"
    return (
        f"this lifts the pilot's limit of {limit}, so {remaining} remain instead of {in_pilot:,}; "
        f"to finish only the pilot, pass{pilot_option(progress)}"
    )
