"""Derives each task's grade from the numbers that its judge printed for its attempts.

A task has the grade of the attempt that decided it: the accepted one, or else the last. If that
was rejected without a number, the task gets the batch's *floor*. The floor depends on all tasks,
so it is stored in the batch's `Scores`, and not in any task's result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from maxwell.records.task_results import TaskAttempt, TaskResult


class TaskGrade(NamedTuple):
    """The grade of a scored task."""

    number: float | None
    """The number that its judge printed. None if it was rejected without a number."""

    def value(self, floor: float) -> float:
        return floor if self.number is None else self.number


def task_grade(result: TaskResult) -> TaskGrade | None:
    """Returns the grade of a task of a graded batch, or None if it has none.

    An unscored task has none. Nor has one that was accepted before the batch had `--grade`, and
    could not be judged again.
    """
    if result.score == "unscored":
        return None
    if (attempt := result.deciding_attempt) is None:  # It has no history.
        return None if result.score == "solved" else TaskGrade(None)
    return attempt_grade(attempt)


def attempt_grade(attempt: TaskAttempt) -> TaskGrade | None:
    """Returns the grade that an attempt gives the task that it decides."""
    if attempt.verdict == "solved" and attempt.grade is None:
        return None
    return TaskGrade(attempt.grade)


def lowered_floor(floor: float, result: TaskResult) -> float:
    """Returns the lesser of a floor and the lowest grade of a task's attempts."""
    return min([floor, *(one.grade for one in result.history if one.grade is not None)])
