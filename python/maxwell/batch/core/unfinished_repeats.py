"""Reports the tasks that exited with "not scored", and whose batch stopped during their repeats.

Such a task counts as cancelled or killed, which would otherwise hide its error.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from maxwell.config.batches import member_name
from maxwell.records.judging import NOT_SCORED

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.records.task_results import TaskAttempt, TaskResult


def declined_attempt(result: TaskResult) -> TaskAttempt | None:
    """Returns a task's latest attempt that exited with "not scored", unless a verdict followed."""
    for attempt in reversed(result.history):
        if attempt.verdict != "interrupted" and result.judged_next is None:
            return None
        if attempt.exit_code == NOT_SCORED:
            return attempt
    return None


def unfinished_repeats_warning(batch: str, results: Mapping[int, TaskResult]) -> str:
    """Names the first such task's job and counts the others. Empty if there are none."""
    indexes = [index for index, result in results.items() if _hides_error(result)]
    if not indexes:
        return ""
    job = member_name(batch, indexes[0])
    more = f" and {len(indexes) - 1:,} more" if indexes[1:] else ""
    return (
        f"before the batch stopped, the command or judge of {job}{more} had exited with "
        f"{NOT_SCORED} (not scored); see `maxwell why {shlex.quote(job)}`"
    )


def _hides_error(result: TaskResult) -> bool:
    if result.outcome == "failed" and result.exit_code == NOT_SCORED:
        return False  # The batch's failures list it.
    return result.score == "unscored" and declined_attempt(result) is not None
