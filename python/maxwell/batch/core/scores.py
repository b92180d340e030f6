"""Keeps a batch's `Scores` equal to the sum over its tasks' results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.core.results import NOT_RUN, stored
from maxwell.records.task_results import Scores, TaskGroup

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.records.task_results import TaskResult

NAMES_MAX: Final = 10
"""The cursor is rewritten after every job."""
_NAME_LENGTH_MAX: Final = 64


def recounted(results: TaskResults, cursor: BatchCursor, count: int) -> Scores:
    """Returns the scores of a batch that has `count` tasks, by reading all of their results."""
    scores = Scores()
    for index, result in stored(results, count):
        scores = changed(scores, results, index, NOT_RUN, cursor.current(index, result))
    return scores


def changed(
    scores: Scores, results: TaskResults, index: int, old: TaskResult, new: TaskResult
) -> Scores:
    """Returns the scores after one task's result has changed."""

    def regrouped(group: TaskGroup, is_member: Callable[[TaskResult], bool]) -> TaskGroup:
        if is_member(old) == is_member(new):
            return group
        names = dict(group.names)
        if is_member(old):
            names.pop(index, None)
            return TaskGroup(group.count - 1, names)
        if len(names) < NAMES_MAX:
            names[index] = results.name(index)[:_NAME_LENGTH_MAX]
        return TaskGroup(group.count + 1, names)

    gained = new.is_solved_by_extra_try - old.is_solved_by_extra_try
    return Scores(
        unsolved=regrouped(scores.unsolved, _is_unsolved),
        unscored=regrouped(scores.unscored, _has_failed_unscored),
        not_judged_again=regrouped(scores.not_judged_again, _has_loss),
        extra_tries=scores.extra_tries + len(new.extra_tries) - len(old.extra_tries),
        solved_by_extra_tries=scores.solved_by_extra_tries + gained,
    )


def _is_unsolved(result: TaskResult) -> bool:
    return result.score == "unsolved"


def _has_failed_unscored(result: TaskResult) -> bool:
    return result.outcome == "failed" and result.score == "unscored"


def _has_loss(result: TaskResult) -> bool:
    return any(attempt.work is not None and attempt.work.loss for attempt in result.history)
