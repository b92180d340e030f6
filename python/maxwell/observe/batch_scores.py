"""Describes a batch's score: its solved, unsolved and unscored tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.variants import varied_names
from maxwell.observe.call_table import escaped
from maxwell.records.old_scores import estimated_scores
from maxwell.units import format_count

if TYPE_CHECKING:
    from maxwell.api.models import BatchProgress, Process
    from maxwell.records.task_results import Scores, TaskGroup


def progress_of(batch: Process) -> BatchProgress:
    assert batch.batch, "BUG: not a batch"
    return batch.batch


def scores_of(progress: BatchProgress) -> Scores:
    """Returns the scores that advice rests on, which are estimates for an old status."""
    return progress.scores or estimated_scores(progress.failures, progress.steps)


def shown_scores(progress: BatchProgress) -> Scores | None:
    """Returns None for a batch that only counts its jobs, and for an old status."""
    scores = progress.scores
    if scores is not None and (progress.columns or progress.has_judge or scores.extra_tries):
        return scores
    return None


def score_text(progress: BatchProgress, *, has_names: bool = True) -> str:
    """Gives the score, and also that without any extra tries. Empty unless scores are shown."""
    if (scores := shown_scores(progress)) is None:
        return ""
    groups = {"unsolved": scores.unsolved, "unscored": scores.unscored} if has_names else {}
    counts = dict(progress.score_counts)
    counts["unscored"] -= progress.outside_pilot
    text = ", ".join(
        f"{counts[score]:,} {score}{_names(groups.get(score), counts[score])}"
        for score in ("solved", "unsolved", "unscored")
    )
    if progress.skipped:
        text += f", {progress.skipped:,} skipped"
    if scores.extra_tries:
        tries = "extra try" if scores.extra_tries == 1 else f"{scores.extra_tries:,} extra tries"
        solved = counts["solved_without_extra_tries"]
        text += f"; {solved:,} solved without the {tries}"
    if scores.unscored.count and not varied_names(progress.vary):  # Each value has its own range.
        text += _range_text(counts["solved"], counts["unsolved"], scores.unscored.count)
    return text


def _range_text(solved: int, unsolved: int, unscored: int) -> str:
    """Gives the range of the share of the attempted tasks, unless nothing is known of it."""
    if not (solved or unsolved):
        return ""
    attempted = solved + unsolved + unscored
    low, high = 100 * solved / attempted, 100 * (solved + unscored) / attempted
    return f"; could be {low:.1f} to {high:.1f} % of the {attempted:,} attempted"


def loss_text(progress: BatchProgress) -> str:
    """Names the tasks that could not be judged again, and says why. Empty if there are none."""
    group = scores_of(progress).not_judged_again
    if not group.count:
        return ""
    tasks = format_count(group.count, "task") + _names(group, group.count)
    reasons = " or ".join(map(escaped, group.causes)) or "see `maxwell why JOB`"
    return f"an attempt of {tasks} could not be judged again: {reasons}"


def judge_error_text(progress: BatchProgress) -> str:
    """Quotes the output with which the judge keeps failing, on one line. Empty if it does not."""
    if not progress.judge_error:
        return ""
    output = escaped(" ".join(progress.judge_error.split()))
    return f"no task is solved, and the judge keeps failing with: {output}"


def _names(group: TaskGroup | None, count: int) -> str:
    if group is None or not group.names:
        return ""
    names = ", ".join(escaped(name) for _, name in sorted(group.names.items()))
    more = count - len(group.names)
    return f" ({names} and {more:,} more)" if more > 0 else f" ({names})"
