"""Which attempt gives a task its grade."""

import pytest

from maxwell.batch.comparison.counts import kept_row
from maxwell.records.grades import TaskGrade, lowered_floor, task_grade
from maxwell.records.task_results import TaskAttempt, TaskResult


def result(*attempts):
    """Takes the step, verdict and grade of each attempt."""
    history = tuple(
        TaskAttempt(number=number, step=step, verdict=verdict, grade=grade)
        for number, (step, verdict, grade) in enumerate(attempts, 1)
    )
    is_solved = any(attempt.verdict == "solved" for attempt in history)
    return TaskResult(outcome="succeeded" if is_solved else "failed", history=history)


@pytest.mark.parametrize(
    ("attempts", "with_extra_tries", "without"),
    [
        ([(0, "unsolved", 6), (1, "unsolved", 2)], 2, 2),
        ([(0, "solved", 6), (1, "solved", 9)], 6, 6),
        ([(0, "interrupted", None), (0, "unsolved", 4)], 4, 4),
        ([(0, "unsolved", 3), (0, "solved", 9)], 9, 3),
        ([(0, "unsolved", None), (0, "unsolved", 5)], 5, None),
        ([(0, "unsolved", 1), (1, "unsolved", 2), (0, "solved", 8)], 8, 2),
    ],
)
def test_accepted_or_last_attempt_counts(attempts, with_extra_tries, without):
    task = result(*attempts)
    assert task_grade(task) == TaskGrade(with_extra_tries)
    steps = 1 + max(step for step, _, _ in attempts)
    assert kept_row((), (), task, steps, is_graded=True).run.grade == TaskGrade(without)


def test_unscored_task_and_ungraded_solution_have_none():
    assert task_grade(result((0, "unsolved", 3), (1, "interrupted", None))) is None
    assert task_grade(result((0, "solved", None))) is None


@pytest.mark.parametrize(("other", "expected"), [(7, 0), (-4, -4)])
def test_rejection_without_a_number_is_never_better_than_one_with_it(other, expected):
    floor = lowered_floor(0.0, result((0, "unsolved", other)))
    assert task_grade(result((0, "unsolved", None))).value(floor) == expected
