"""Chooses the earlier attempts whose replies a task's next job reuses.

An interrupted attempt has used no try, so its repeat continues the same sample. Any other attempt
is a new sample, which must share no reply with an earlier one.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from maxwell.records.judging import NOT_SCORED

if TYPE_CHECKING:
    from maxwell.records.task_results import TaskAttempt, TaskResult


class Continuation(NamedTuple):
    """The sources of one job's replies."""

    attempts: list[TaskAttempt]
    """Those of its own task, oldest first."""
    replayed_step: int | None
    """The step whose replies it gets from the run that its batch replays; None for an extra try."""


def continuation_of(result: TaskResult) -> Continuation:
    """Returns the sources for the job that a task runs now or next."""
    if (judged := result.judged_next) is None:
        return _before(result, result.next_attempt, result.next_step)
    if judged.exit_code == NOT_SCORED:  # A reply may be why its judge has declined.
        return Continuation([], None)
    earlier = _before(result, judged.number, judged.step)
    return earlier._replace(attempts=[*earlier.attempts, judged])


def replayed_attempts(result: TaskResult, step: int) -> list[TaskAttempt]:
    """Returns the attempts that make up a task's first try on a step, for another run to reuse."""
    attempts: list[TaskAttempt] = []
    for attempt in result.history:
        if attempt.step == step and not 0 < result.first_extra <= attempt.number:
            if attempt.is_try:
                return [attempt]  # Its transcript has the replies that it reused too.
            attempts.append(attempt)
    return attempts


def _before(result: TaskResult, number: int, step: int) -> Continuation:
    """Returns the sources for attempt `number`: the interrupted attempts directly before it."""
    earlier = [one for one in result.history if one.number < number and one.step == step]
    # A retry starts afresh at attempt `restarted_at`, and extra tries start at `first_extra`.
    first_number = result.restarted_at if result.restarted_at <= number else 0

    def is_continued(attempt: TaskAttempt) -> bool:
        return not attempt.is_try and attempt.number >= first_number

    is_extra = 0 < result.first_extra <= number or any(one.is_try for one in earlier)
    continued = list(takewhile(is_continued, reversed(earlier)))
    return Continuation(continued[::-1], None if is_extra else step)
