"""Keeps a batch's `Scores` equal to the sum over its tasks' results."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.batch.core.results import NOT_RUN, stored
from maxwell.records.old_scores import obstacle_of_old_reason
from maxwell.records.task_results import Scores, TaskGroup

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.records.task_results import TaskResult

NAMES_MAX: Final = 10
"""The cursor is rewritten after every job."""
_NAME_LENGTH_MAX: Final = 64
_CAUSES_MAX: Final = 20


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

    def regrouped(group: TaskGroup, cause_of: Callable[[TaskResult], str | None]) -> TaskGroup:
        """`cause_of` returns None for a task that is not in the group."""
        old_cause, new_cause = cause_of(old), cause_of(new)
        if old_cause == new_cause:
            return group
        count = group.count
        names = dict(group.names)
        causes = Counter(group.causes)
        if old_cause is not None:
            count -= 1
            names.pop(index, None)
            causes -= Counter([old_cause])
        if new_cause is not None:
            count += 1
            if len(names) < NAMES_MAX:
                names[index] = results.name(index)[:_NAME_LENGTH_MAX]
            if new_cause in causes or len(causes) < _CAUSES_MAX:
                causes[new_cause] += 1
        return TaskGroup(count, names, dict(causes))

    gained = new.is_solved_by_extra_try - old.is_solved_by_extra_try
    return Scores(
        unsolved=regrouped(scores.unsolved, _unsolved_cause),
        unscored=regrouped(scores.unscored, _unscored_cause),
        not_judged_again=regrouped(scores.not_judged_again, _loss),
        extra_tries=scores.extra_tries + len(new.extra_tries) - len(old.extra_tries),
        solved_by_extra_tries=scores.solved_by_extra_tries + gained,
    )


def _unsolved_cause(result: TaskResult) -> str | None:
    return _cause(result) if result.score == "unsolved" else None


def _unscored_cause(result: TaskResult) -> str | None:
    return _cause(result) if result.outcome == "failed" and result.score == "unscored" else None


def _cause(result: TaskResult) -> str:
    if not (result.history and result.history[-1].cause):  # A release up to 0.4.0 ran it.
        return obstacle_of_old_reason(result.reason) or result.cause
    return (result.judged_next or result.history[-1]).obstacle or result.cause


def _loss(result: TaskResult) -> str | None:
    losses = (attempt.work.loss for attempt in result.history if attempt.work is not None)
    return next(filter(None, losses), None)
