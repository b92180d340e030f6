"""Keeps a batch's `Scores` equal to the sum over its tasks' results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.failure_groups import failure_of, for_reading, with_failure, without_failure
from maxwell.records.grades import lowered_floor
from maxwell.records.old_batches import obstacle_of_old_result
from maxwell.records.task_results import Scores, TaskGroup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.task_results import TaskResult

NAMES_MAX: Final = 10
"""The cursor is rewritten after every job."""
_NAME_LENGTH_MAX: Final = 64
_CAUSES_MAX: Final = 20

type _NameOf = Callable[[int], str]
"""Names the task at an index, as `TaskResults.name` does."""


def recounted(results: TaskResults, cursor: BatchCursor) -> Scores:
    """Returns a batch's scores, by reading all of its results."""
    tasks = ((index, cursor.current(index, result)) for index, result in results.all().items())
    return scores_of(results.name, tasks)


def scores_of(name_of: _NameOf, tasks: Iterable[tuple[int, TaskResult]]) -> Scores:
    tally = _Tally(Scores(), name_of)
    for index, result in tasks:
        tally.count(index, result, 1)
    return tally.scores()


def with_scores(progress: BatchProgress, scores: Scores) -> BatchProgress:
    """Returns a batch's progress with its scores, and the counts that follow from them."""
    counts = {
        "solved": progress.succeeded,
        "unsolved": scores.unsolved.count,
        "unscored": progress.failed - scores.unsolved.count + progress.cancelled,
        "solved_without_extra_tries": progress.succeeded - scores.solved_by_extra_tries,
    }
    is_graded = progress.is_graded or scores.has_grades
    unsolved, unscored = (
        replace(group, failures=for_reading(group.failures))
        for group in (scores.unsolved, scores.unscored)
    )
    scores = replace(scores, unsolved=unsolved, unscored=unscored)
    return replace(progress, scores=scores, score_counts=counts, is_graded=is_graded)


def changed(
    scores: Scores, name_of: _NameOf, index: int, old: TaskResult, new: TaskResult
) -> Scores:
    """Returns the scores after one task's result has changed."""
    tally = _Tally(scores, name_of)
    tally.count(index, old, -1)
    tally.count(index, new, 1)
    return tally.scores()


class _GroupTally:
    """A `TaskGroup` that can change."""

    def __init__(self, group: TaskGroup, name_of: _NameOf) -> None:
        self._name_of = name_of
        self._count = group.count
        self._names = dict(group.names)
        self._causes = dict(group.causes)
        self._failures = list(group.failures)

    def count(self, index: int, cause: str, sign: int) -> None:
        self._count += sign
        if sign < 0:
            self._names.pop(index, None)
        elif len(self._names) < NAMES_MAX:
            self._names[index] = self._name(index)
        if (tasks := self._causes.get(cause, 0) + sign) <= 0:
            self._causes.pop(cause, None)
        elif cause in self._causes or len(self._causes) < _CAUSES_MAX:
            self._causes[cause] = tasks

    def count_failure(self, index: int, result: TaskResult, sign: int) -> None:
        self.count(index, _cause(result), sign)
        if sign < 0:
            self._failures = without_failure(self._failures, failure_of(result), index)
        else:
            failure = replace(failure_of(result), names={index: self._name(index)})
            self._failures = with_failure(self._failures, failure)

    def _name(self, index: int) -> str:
        return self._name_of(index)[:_NAME_LENGTH_MAX]

    def group(self) -> TaskGroup:
        return TaskGroup(self._count, self._names, self._causes, tuple(self._failures))


class _Tally:
    """`Scores` that can change."""

    def __init__(self, scores: Scores, name_of: _NameOf) -> None:
        self._unsolved = _GroupTally(scores.unsolved, name_of)
        self._unscored = _GroupTally(scores.unscored, name_of)
        self._not_judged_again = _GroupTally(scores.not_judged_again, name_of)
        self._extra_tries = scores.extra_tries
        self._solved_by_extra_tries = scores.solved_by_extra_tries
        self._grade_floor = scores.grade_floor
        self._has_grades = scores.has_grades
        self._replaced_judge_cost = scores.replaced_judge_cost

    def count(self, index: int, result: TaskResult, sign: int) -> None:
        """Adds a task, or subtracts it."""
        if result.outcome == "failed":
            group = self._unsolved if result.score == "unsolved" else self._unscored
            group.count_failure(index, result, sign)
        if loss := _loss(result):
            self._not_judged_again.count(index, loss, sign)
        if extra_tries := result.extra_tries:
            self._extra_tries += sign * len(extra_tries)
            self._solved_by_extra_tries += sign * result.is_solved_by_extra_try
        for attempt in result.history:
            if attempt.work is not None:
                replaced = attempt.work.replaced_judge_cost
                self._replaced_judge_cost = self._replaced_judge_cost.plus(replaced, sign)
        if sign > 0:  # Only a new run withdraws grades, and it counts all tasks again.
            self._grade_floor = lowered_floor(self._grade_floor, result)
            self._has_grades |= any(one.grade is not None for one in result.history)

    def scores(self) -> Scores:
        return Scores(
            unsolved=self._unsolved.group(),
            unscored=self._unscored.group(),
            not_judged_again=self._not_judged_again.group(),
            extra_tries=self._extra_tries,
            solved_by_extra_tries=self._solved_by_extra_tries,
            grade_floor=self._grade_floor,
            has_grades=self._has_grades,
            replaced_judge_cost=self._replaced_judge_cost,
        )


def _cause(result: TaskResult) -> str:
    if (obstacle := obstacle_of_old_result(result)) is not None:
        return obstacle or result.cause
    return (result.judged_next or result.history[-1]).obstacle or result.cause


def _loss(result: TaskResult) -> str:
    """Ignores an attempt that a later one has made up for."""
    for attempt in result.history:
        work = attempt.work
        if work is not None and work.loss and (result.score == "unscored" or not work.is_abandoned):
            return work.loss
    return ""
