"""A repeat continues the interrupted attempts of its own try, and no other."""

import pytest

from maxwell.batch.core.continuations import continuation_of, replayed_attempts
from maxwell.records.judging import AttemptWork
from maxwell.records.task_results import TaskAttempt, TaskResult

KINDS = {
    "interrupted": {"verdict": "interrupted"},
    "unsolved": {"verdict": "unsolved"},
    "solved": {"verdict": "solved"},
    "declined": {"verdict": "interrupted", "is_discarded": True},
    "unjudged": {"verdict": "interrupted", "work": AttemptWork(awaits_judge=True)},
    "judge declined": {
        "verdict": "interrupted",
        "work": AttemptWork(awaits_judge=True),
        "exit_code": 75,
    },
}


def result_of(*kinds, steps=None, **fields):
    steps = steps or [0] * len(kinds)
    history = tuple(
        TaskAttempt(number=number, step=step, **KINDS[kind])
        for number, (kind, step) in enumerate(zip(kinds, steps, strict=True), 1)
    )
    return TaskResult(outcome="active", history=history, **fields)


@pytest.mark.parametrize(
    ("result", "numbers", "step"),
    [
        (result_of(), [], 0),
        (result_of("interrupted", "interrupted"), [1, 2], 0),
        (result_of("interrupted", "declined"), [], None),
        (result_of("declined", "interrupted"), [2], None),
        (result_of("interrupted", "unsolved"), [], 1),
        (result_of("unsolved", "interrupted", steps=[0, 1]), [2], 1),
        (result_of("unsolved", restarted_at=2, first_extra=2), [], None),
        (result_of("unsolved", "interrupted", restarted_at=2, first_extra=2), [2], None),
        (result_of("interrupted", restarted_at=2, first_extra=2), [], None),
        (result_of("interrupted", "unjudged"), [1, 2], 0),
        (result_of("judge declined"), [], None),
    ],
)
def test_sources_of_the_next_job(result, numbers, step):
    attempts, replayed_step = continuation_of(result)
    assert ([attempt.number for attempt in attempts], replayed_step) == (numbers, step)


@pytest.mark.parametrize(
    ("result", "numbers"),
    [
        (result_of("interrupted", "interrupted"), [1, 2]),
        (result_of("interrupted", "solved"), [2]),
        (result_of("unsolved", "solved", restarted_at=2, first_extra=2), [1]),
        (result_of("solved", steps=[1]), []),
    ],
)
def test_another_run_gets_only_the_first_try(result, numbers):
    assert [attempt.number for attempt in replayed_attempts(result, 0)] == numbers
