"""Derives `Scores` and obstacles from the sentences that releases up to 0.4.0 recorded."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.records.task_results import Scores, TaskGroup

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.records.exit_causes import Cause
    from maxwell.records.judging import Obstacle
    from maxwell.records.task_results import StepResult

_OBSTACLES: Final[dict[str, Obstacle]] = {
    "the batch's --total-spend-max": "total",
    "the account's daily limit": "daily",
    "the grant's dollars": "grant",
    "the provider's credit": "credit",
    "the provider rejected the key": "key",
    "a reply was shortened to fit in --spend-max": "spend_max",
    "a reply was shortened to fit in --conversation-spend-max": "conversation",
    "a reply was shortened": "other_limit",
    "conflicting results saved under new names": "conflict",
}
"""By the start of a reason. The first match applies."""
_ANSWERS: Final[dict[str, Cause]] = {"exit code": "exited", "its judge rejected": "wrong_answer"}
_OWN_FAILURES: Final = frozenset({
    "exited", "wrong_answer", "signal", "trap", "timeout", "loop", "spend_max", "conversation",
    "energy_max", "memory_max", "processes_max",
})  # fmt: skip


def obstacle_of_old_reason(reason: str) -> Obstacle:
    for start, obstacle in _OBSTACLES.items():
        if reason.startswith(start):
            return obstacle
    return ""


def old_reason_names_judge(reason: str) -> bool:
    return "its judge" in reason


def estimated_scores(failures: Mapping[str, int], steps: Sequence[StepResult]) -> Scores:
    """Sorts the failures of a status without scores, well enough to choose advice."""
    unsolved, unscored = Counter[str](), Counter[str]()
    for words, count in failures.items():
        answers = (cause for start, cause in _ANSWERS.items() if words.startswith(start))
        cause = obstacle_of_old_reason(words) or next(answers, words)
        if cause in _OWN_FAILURES and "after the model error" not in words:
            unsolved[cause] += count
        else:
            unscored[cause] += count
    unsolved_count = steps[-1].unsolved if steps else unsolved.total()
    if unsolved_count < unsolved.total():  # Any of these causes may have interrupted a task.
        unscored += unsolved
    return Scores(
        unsolved=TaskGroup(unsolved_count, causes=dict(unsolved)),
        unscored=TaskGroup(sum(failures.values()) - unsolved_count, causes=dict(unscored)),
    )
