"""Says why a batch's tasks are unsolved or unscored."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.views.scores import names_text
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.task_results import BY_CAUSE
from maxwell.util.printable_text import escaped
from maxwell.views.status_text import CAUSE_WORDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.records.api.models import Process
    from maxwell.records.task_results import FailureGroup, TaskAttempt

_LABELS: Final = {
    "exited": "crash",
    "signal": "crash",
    "trap": "crash",
    "loop": "loop",
    "timeout": "timeout",
    "spend_max": "dollar limit",
    "energy_max": "energy limit",
    "memory_max": "memory limit",
    "processes_max": "process limit",
    "output_max": "output limit",
}


def failure_label(attempt: TaskAttempt, *, has_judge: bool) -> str:
    """Names in a word or two the way in which an attempt is unsolved; empty if it is not."""
    if attempt.verdict != "unsolved":
        return ""
    if attempt.obstacle == "judge_limit":
        return "endless answer"
    if attempt.cause == "exited" and not has_judge:  # The exit code is the verdict.
        return f"exit code {attempt.exit_code}"
    return _LABELS.get(attempt.cause) or CAUSE_WORDS.get(attempt.cause, "unsolved")


def failure_lines(batch: Process, redacted: Callable[[str], str] = str) -> list[str]:
    """Returns a line for each group of unsolved or unscored tasks. They add up to the score.

    `redacted` applies to reasons and names. Errors are output, which is shown as it is.
    """
    progress = progress_of(batch)
    scores = progress.scores
    groups = {"unsolved": scores.unsolved, "unscored": scores.unscored} if scores else {}
    failures = [(score, one) for score, group in groups.items() for one in group.failures]
    if sum(one.count for _, one in failures) == progress.failed:
        lines = [f"{score}: {_group_text(one, redacted)}" for score, one in failures]
    else:  # A release up to 0.6.0 has counted them, without telling the scores apart.
        score = " or ".join(score for score, group in groups.items() if group.count)
        lines = [
            f"{score or 'not solved'}: {count:,} × "
            + escaped(CAUSE_WORDS.get(cause) or redacted(cause))
            for cause, count in sorted(progress.failures.items(), key=lambda item: -item[1])
        ]
    if (unfinished := progress.cancelled - progress.outside_pilot) > 0:
        lines.append(f"unscored: {unfinished:,} × left unfinished")
    return lines


def _group_text(group: FailureGroup, redacted: Callable[[str], str]) -> str:
    words = redacted(group.reason) or CAUSE_WORDS.get(group.cause, group.cause)
    text = escaped(": ".join(filter(None, [words, group.error])))
    similar = ", and similar" if group.folds and group.count > 1 else ""
    if similar and group.folds == BY_CAUSE:  # Its texts are those of only one task.
        text = escaped(CAUSE_WORDS.get(group.cause) or _LABELS.get(group.cause, group.cause))
        similar = ", with various errors"
    names = {index: redacted(name) for index, name in group.names.items()}
    return f"{group.count:,} × {text}{similar}{names_text(names, group.count)}"
