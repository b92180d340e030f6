"""The score and the cost with which a row enters comparisons, thresholds and picks.

For a fair comparison, a row has one *try* on each step, and any further one is *extra*. An
interrupted attempt is no try, unless it awaits its judge or `is_discarded`: it failed without a
score after a model had answered. `first_extra` numbers the attempt from which all tries are extra.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from maxwell.records.grades import TaskGrade, attempt_grade, task_grade
from maxwell.records.judging import NOT_SCORED
from maxwell.records.task_results import deciding_attempt

if TYPE_CHECKING:
    from maxwell.records.task_results import TaskAttempt, TaskResult


class ScoredRun(NamedTuple):
    """A scored row, without extra tries, interruptions, replaced judging and unconfirmed calls.

    A reused reply counts with its original cost.
    """

    is_solved: bool
    grade: TaskGrade | None
    """None if it was accepted without one."""
    cost_microusd: int = 0
    energy_uj: int = 0
    has_default_energy: bool = False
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
        is_rejected = deciding.verdict == "unsolved" and not deciding.awaits_judge
        has_failed_last_step = is_rejected and deciding.step >= steps - 1
        if not (is_solved or has_failed_last_step):
            return None
        grade = attempt_grade(deciding)
        last_number = tries[-1].number
        extra = [one for one in result.history if one.number > last_number or one in extra_tries]
        interrupted = [one for one in result.history if not (one.is_try or one in extra)]
    elif result.score == "unscored":
        return None
    else:  # It has no history.
        is_solved, grade = result.score == "solved", task_grade(result)

    cost_microusd = result.cost_microusd - result.unconfirmed_microusd
    energy_uj = result.energy_uj - result.unconfirmed_uj
    left_out = [*extra, *interrupted]
    for attempt in left_out:
        cost_microusd -= attempt.cost_microusd - attempt.unconfirmed_microusd
        energy_uj -= attempt.energy_uj - attempt.unconfirmed_uj
    counted = [attempt for attempt in result.history if attempt not in left_out]
    for attempt in counted:
        cost_microusd += attempt.borrowed_microusd
        energy_uj += attempt.borrowed_uj
        if attempt.work is not None:
            cost_microusd -= attempt.work.replaced_judge_cost.cost_microusd
            energy_uj -= attempt.work.replaced_judge_cost.energy_uj
    return ScoredRun(
        is_solved=is_solved,
        grade=grade,
        cost_microusd=max(0, cost_microusd),
        energy_uj=max(0, energy_uj),
        has_default_energy=result.has_default_energy,
        has_calls=result.calls > sum(attempt.calls for attempt in left_out)
        or any(attempt.reused for attempt in counted),
        has_unconfirmed_calls=bool(result.unconfirmed_microusd or result.unconfirmed_uj),
        has_extra_tries=bool(extra),
        interruptions=len(interrupted),
    )


def for_pick(result: TaskResult) -> TaskResult:
    """Returns a row in which the first try is the one that a pick counts.

    An exit with "not scored" after a model's reply uses up the try, so a verdict on an automatic
    repeat leaves the row unsolved. If the row was still without an answer when the user continued
    it, it gets a new try, because the variant may have been repaired.

    Suppose that attempt 1 has declined a score and attempt 2 is solved. With `first_extra` 0, the
    second was an automatic repeat, so the first becomes the unsolved try. With `first_extra` 2, the
    user asked for it, so the first becomes a mere interruption and the row is solved.
    """
    if not any(attempt.is_discarded for attempt in result.history):
        return result
    earlier = [attempt for attempt in result.history if attempt.number < result.first_extra]
    # With only discarded tries before the user continued it, the row gets that new try.
    is_renewed = all(attempt.is_discarded for attempt in earlier if attempt.is_try)
    first_number = result.first_extra if is_renewed else 0  # No earlier attempt counts as a try.
    has_verdict = any(attempt.verdict != "interrupted" for attempt in result.history)

    def counted(attempt: TaskAttempt) -> TaskAttempt:
        if not attempt.is_discarded:
            return attempt
        if attempt.number < first_number or not _has_declined_by_itself(attempt):
            return replace(attempt, is_discarded=False)
        return replace(attempt, verdict="unsolved", is_discarded=False) if has_verdict else attempt

    history = tuple(map(counted, result.history))
    return replace(result, history=history, first_extra=0 if is_renewed else result.first_extra)


def unscored_try(result: TaskResult) -> ScoredRun | None:
    """Returns the first try of a row without a score as an unsolved run; None if it had none."""
    attempt = next((one for one in result.history if one.is_try), None)
    if attempt is None:
        return None
    return ScoredRun(
        is_solved=False,
        grade=TaskGrade(None),
        cost_microusd=max(0, attempt.cost_microusd - attempt.unconfirmed_microusd)
        + attempt.borrowed_microusd,
        energy_uj=max(0, attempt.energy_uj - attempt.unconfirmed_uj) + attempt.borrowed_uj,
        has_default_energy=result.has_default_energy,
    )


def _has_declined_by_itself(attempt: TaskAttempt) -> bool:
    """Returns False if a node, a shared limit or the user's retry has discarded an attempt."""
    has_declined = attempt.work is None and attempt.exit_code == NOT_SCORED
    return has_declined and attempt.obstacle != "other_limit"
