"""The score and the cost with which a row enters comparisons, thresholds and picks."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from maxwell.records.grades import TaskGrade, attempt_grade, task_grade
from maxwell.records.task_results import deciding_attempt

if TYPE_CHECKING:
    from maxwell.records.task_results import TaskAttempt, TaskResult


class ScoredRun(NamedTuple):
    """A scored row, without extra tries, interruptions, replaced judging and unconfirmed calls."""

    is_solved: bool
    grade: TaskGrade | None
    """None if it was accepted without one."""
    cost_microusd: int = 0
    energy_uj: int = 0
    has_calls: bool = False
    has_unconfirmed_calls: bool = False
    has_extra_tries: bool = False
    interruptions: int = 0


def scored_run(result: TaskResult, steps: int) -> ScoredRun | None:
    """Returns a row as it was before any extra try; None if it had no score then."""
    extra: list[TaskAttempt] = []
    interrupted: list[TaskAttempt] = []
    if result.history:
        extra_tries = result.extra_tries
        tries = [one for one in result.history if one.is_try and one not in extra_tries]
        if (deciding := deciding_attempt(tries)) is None:
            return None
        is_solved = deciding.verdict == "solved"
        if not (is_solved or _has_failed_last_step(deciding, steps)):
            return None
        grade = attempt_grade(deciding)
        last_number = tries[-1].number
        extra = [one for one in result.history if one.number > last_number or one in extra_tries]
        interrupted = [one for one in result.history if not (one.is_try or one in extra)]
    elif result.score == "unscored":
        return None
    else:  # A release before 0.4.0 ran it.
        is_solved, grade = result.score == "solved", task_grade(result)

    cost_microusd = result.cost_microusd - result.unconfirmed_microusd
    energy_uj = result.energy_uj - result.unconfirmed_uj
    left_out = [*extra, *interrupted]
    for attempt in left_out:
        cost_microusd -= attempt.cost_microusd - attempt.unconfirmed_microusd
        energy_uj -= attempt.energy_uj - attempt.unconfirmed_uj
    for attempt in result.history:
        if attempt.work is not None and attempt not in left_out:
            cost_microusd -= attempt.work.replaced_judge_cost.cost_microusd
            energy_uj -= attempt.work.replaced_judge_cost.energy_uj
    return ScoredRun(
        is_solved=is_solved,
        grade=grade,
        cost_microusd=max(0, cost_microusd),
        energy_uj=max(0, energy_uj),
        has_calls=result.calls > sum(attempt.calls for attempt in left_out),
        has_unconfirmed_calls=bool(result.unconfirmed_microusd or result.unconfirmed_uj),
        has_extra_tries=bool(extra),
        interruptions=len(interrupted),
    )


def with_first_verdict(result: TaskResult) -> TaskResult:
    """Returns a row for a pick, in which no attempt before its first verdict is a try.

    Otherwise, a variant that has exited with "not scored" after its model's reply would stay
    without scores, even after a repair.
    """
    if not any(attempt.is_discarded for attempt in result.history):
        return result
    history = tuple(replace(attempt, is_discarded=False) for attempt in result.history)
    return replace(result, history=history, first_extra=0)


def _has_failed_last_step(deciding: TaskAttempt, steps: int) -> bool:
    if deciding.awaits_judge:
        return False
    return deciding.verdict == "unsolved" and deciding.step >= steps - 1
