"""Describes a batch's score: its solved, unsolved and unscored tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.variants import varied_names
from maxwell.records.api.batch_progress import scores_of
from maxwell.units import format_count
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.records.api.models import BatchProgress

_SCORES: Final = ("solved", "unsolved", "unscored")
SUCCEEDED_UNJUDGED: Final = "succeeded (not judged)"


def run_counts(progress: BatchProgress) -> dict[str, int]:
    """Counts the runs by their score or state. With those outside a pilot, they add up to all."""
    unsolved = scores_of(progress).unsolved.count
    return {
        "solved": progress.succeeded,
        "unsolved": unsolved,
        "unscored": progress.failed - unsolved + progress.cancelled - progress.outside_pilot,
        "skipped": progress.skipped,
        "active": progress.active,
        "queued": progress.queued,
    }


def score_text(progress: BatchProgress) -> str:
    """Gives the counts of the runs, and what qualifies them."""
    counts = run_counts(progress)
    parts = [f"{count:,} {key}" for key, count in counts.items() if count or key in _SCORES]
    parts[0] = solved_text(progress.succeeded, is_unjudged=is_unjudged(progress))
    if progress.scores is None and progress.failed:  # An estimate must not pass for a score.
        parts[1:3] = [f"{counts['unsolved'] + counts['unscored']:,} unsolved or unscored"]
    return "; ".join([", ".join(parts), *score_notes(progress)])


def is_unjudged(progress: BatchProgress) -> bool:
    """Returns whether a batch has a task list and no judge, which not every release recorded."""
    return progress.has_exact_values and not progress.has_judge


def solved_text(count: int, *, is_unjudged: bool) -> str:
    """An exit code of 0 must not pass for a right answer."""
    return f"{count:,} {SUCCEEDED_UNJUDGED}" if is_unjudged and count else f"{count:,} solved"


def score_notes(progress: BatchProgress) -> list[str]:
    """Gives the score without extra tries, and the range that unscored tasks leave open."""
    if (scores := progress.scores) is None:
        return []
    notes: list[str] = []
    if scores.extra_tries:
        tries = "extra try" if scores.extra_tries == 1 else f"{scores.extra_tries:,} extra tries"
        solved = progress.score_counts["solved_without_extra_tries"]
        notes.append(f"{solved:,} solved without the {tries}")
    is_scored = progress.succeeded or scores.unsolved.count
    if is_scored and scores.unscored.count and not varied_names(progress.vary):
        notes.append(_range_text(progress.succeeded, scores.unsolved.count, scores.unscored.count))
    return notes


def _range_text(solved: int, unsolved: int, unscored: int) -> str:
    """Gives the range of the share of the attempted tasks."""
    attempted = solved + unsolved + unscored
    low, high = 100 * solved / attempted, 100 * (solved + unscored) / attempted
    return f"could be {low:.1f} to {high:.1f} % of the {attempted:,} attempted"


def loss_text(progress: BatchProgress) -> str:
    """Names the tasks that could not be judged again, and says why. Empty if there are none."""
    group = scores_of(progress).not_judged_again
    if not group.count:
        return ""
    tasks = format_count(group.count, "task") + names_text(group.names, group.count)
    reasons = " or ".join(map(escaped, group.causes)) or "see `maxwell why JOB`"
    return f"an attempt of {tasks} could not be judged again: {reasons}"


def judge_error_text(progress: BatchProgress) -> str:
    """Quotes the output with which the judge keeps failing, on one line. Empty if it does not."""
    if not progress.judge_error:
        return ""
    output = escaped(" ".join(progress.judge_error.split()))
    return f"no task is solved, and the judge keeps failing with: {output}"


def names_text(names: Mapping[int, str], count: int) -> str:
    """Lists some of `count` tasks in parentheses, after a space. Empty without names."""
    if not names:
        return ""
    text = ", ".join(escaped(name) for _, name in sorted(names.items()))
    more = count - len(names)
    return f" ({text} and {more:,} more)" if more > 0 else f" ({text})"
