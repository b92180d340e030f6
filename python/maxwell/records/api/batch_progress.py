"""Reads the progress of a batch from its status."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.old_batches import estimated_scores

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.task_results import Scores


def progress_of(batch: Process) -> BatchProgress:
    assert batch.batch, "BUG: not a batch"
    return batch.batch


def scores_of(progress: BatchProgress) -> Scores:
    """Returns the scores that advice rests on, which are estimates for an old status."""
    return progress.scores or estimated_scores(progress.failures, progress.steps)
