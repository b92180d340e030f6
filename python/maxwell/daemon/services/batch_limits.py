"""Decides when a batch must not start further jobs, because they could not succeed."""

from __future__ import annotations

from math import isqrt
from typing import TYPE_CHECKING, Final, cast

from maxwell.daemon.storage.step_totals import FAILURES_PER_JOB
from maxwell.records.exit_causes import Cancellation
from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_count

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.daemon.storage.batch_state import BatchCursor
    from maxwell.records.exit_causes import Cause
    from maxwell.records.task_results import TaskResult

_BLOCKING_CAUSES: Final = frozenset({"spend_max", "budget_exhausted", "provider_credit"})
TOTAL_WAIT: Final = "leaving the rest of --total-spend-max to the jobs that are running"
COST_WAIT: Final = (
    "starting a few jobs until their cost is known; a --spend-max for each job starts more at once"
)
ASSUMED_COST_MICROUSD: Final = 1_000_000
"""What a task may cost before any has ended: about twice the mean of recorded SWE-bench runs."""
RUNNING_FACTOR: Final = 3
"""The mean costs kept for a running task. Long tasks accumulate among those that are running."""
_RUNNING_PER_SAMPLE: Final = 32
"""Under an ample total, running tasks count as at least one sample for every this many.

Otherwise, the first to end would be expected to cost what thousands have spent together.
"""
_AMPLE_COST_MICROUSD: Final = 5 * ASSUMED_COST_MICROUSD
_FIRST_JOBS_MIN: Final = 2
_JOBS_PER_SAMPLE: Final = 10
"""Bounds the jobs that start on the strength of one task, in case the list begins cheaply."""
_JUDGE_FAILURES_MAX: Final = 3
"""One task's code can hang or break a judge that works for the others."""
_SAMPLES_MIN: Final = 4
_OVERSIZED_TASKS_MAX: Final = 3
"""How many tasks in a row may exceed a total of which most is left, before the batch ends."""


def expected_cost_microusd(cursor: BatchCursor, spent_microusd: int, samples_min: int = 0) -> int:
    """Estimates what a task costs, and so what a running one may still need.

    The first tasks to end are the cheap ones, so what the others have spent counts as well.
    Unconfirmed costs do not, because they are whole reservations.
    """
    samples = max(1, cursor.paying_tasks, samples_min)
    return max(0, spent_microusd - total(cursor.models).unconfirmed_microusd) // samples


def total_has_room(
    config: ProcessConfig,
    cursor: BatchCursor,
    spent_microusd: int,
    withheld_microusd: int = 0,
    *,
    oldest: int,
) -> bool:
    """Returns whether the total is likely to cover one more task after those that are running.

    `oldest` is the lowest active index, or 0 if there is none.
    """
    if (limit := config.total_spend_max_microusd) is None:
        return True
    left, active = limit - spent_microusd - withheld_microusd, len(cursor.active)
    is_ample = _is_ample(config, cursor, limit - withheld_microusd)
    samples = active // _RUNNING_PER_SAMPLE if is_ample else 0
    needed = expected_cost_microusd(cursor, spent_microusd, samples) * (1 + RUNNING_FACTOR * active)
    if needed <= left and left > 0 and active < _trusted_jobs(config, cursor, left):
        return True
    return _covers_the_rest(config, cursor, spent_microusd, left, oldest)


def _is_ample(config: ProcessConfig, cursor: BatchCursor, limit_microusd: int) -> bool:
    """Returns whether all the tasks that may run at once could finish, even if they are costly."""
    tasks = len(cursor.active) + cursor.unstarted(config.count)
    left = limit_microusd - total(cursor.models).cost_microusd
    return min(tasks, config.parallel or tasks) <= first_jobs(config, left, _AMPLE_COST_MICROUSD)


def _covers_the_rest(
    config: ProcessConfig, cursor: BatchCursor, spent_microusd: int, left_microusd: int, oldest: int
) -> bool:
    """Returns whether the total is likely to cover all tasks, so that none need wait for another.

    Only the tasks before the oldest running one count as samples, because the cheap ones end
    first. The margin is two standard errors, for costs whose deviation equals their mean.
    """
    active = len(cursor.active)
    overtakers = cursor.last_index + 1 - oldest - active
    samples = cursor.paying_tasks - overtakers
    if samples < _SAMPLES_MIN or active >= samples * _JOBS_PER_SAMPLE:
        return False
    ended_microusd = total(cursor.models).cost_microusd
    mean = max(ended_microusd // samples, (spent_microusd - ended_microusd) // max(1, active))
    needed = mean * (active + cursor.unstarted(config.count))
    return needed + 2 * needed // isqrt(samples) < left_microusd


def total_wait(config: ProcessConfig, cursor: BatchCursor, spent_microusd: int) -> str:
    """Explains why the next job waits although the total is not spent."""
    left = (config.total_spend_max_microusd or 0) - spent_microusd
    return TOTAL_WAIT if len(cursor.active) < _trusted_jobs(config, cursor, left) else COST_WAIT


def _trusted_jobs(config: ProcessConfig, cursor: BatchCursor, left_microusd: int) -> int:
    """Returns how many jobs may run, given that an estimate from few tasks can be far too low.

    Each task that runs to its end adds a job. Failures that cost nothing say little about the rest.
    """
    known = max(cursor.succeeded, cursor.paying_tasks) + cursor.failed // FAILURES_PER_JOB
    return first_jobs(config, left_microusd, ASSUMED_COST_MICROUSD) + known


def first_jobs(config: ProcessConfig, left_microusd: int, assumed_microusd: int) -> int:
    """Returns how many jobs may run before the cost of any is known."""
    cost = min(config.spend_max_microusd or assumed_microusd, assumed_microusd)
    return max(_FIRST_JOBS_MIN, left_microusd // cost)


def total_exhausted(
    config: ProcessConfig,
    cursor: BatchCursor,
    spent_microusd: int,
    withheld_microusd: int = 0,
    *,
    attempt_microusd: int | None = None,
) -> Cancellation:
    """Describes the end of a batch whose total does not cover another task."""
    limit, task = (
        config.total_spend_max_microusd or 0,
        expected_cost_microusd(cursor, spent_microusd),
    )
    needs = f"a task costs about {format_cost(task)}, including failed attempts"
    if attempt_microusd is not None:
        needs = f"the next attempt costs about {format_cost(attempt_microusd)}"
    reason = (
        f"it has spent {format_cost(spent_microusd)} of --total-spend-max {format_cost(limit)}, "
        f"and {needs}"
    )
    if withheld_microusd:
        reason += f"; {format_cost(withheld_microusd)} is withheld for its home node, which is down"
    return Cancellation("bankrupt", reason, "spend_max")


def after_failure(
    config: ProcessConfig, cursor: BatchCursor, result: TaskResult, blocker: str
) -> Cancellation | None:
    """Returns why a failed job ends its batch, if it does.

    `blocker` is the reason, shared by all jobs, for which the job's last model call failed.
    """
    is_oversized = (
        blocker == "total"
        and cursor.failures_in_row < _OVERSIZED_TASKS_MAX
        and 2 * total(cursor.models).cost_microusd < (config.total_spend_max_microusd or 0)
    )
    if blocker and not is_oversized:
        outcome = "bankrupt" if result.cause in _BLOCKING_CAUSES else "finished"
        return Cancellation(outcome, result.reason, cast("Cause", result.cause))
    if result.cause == "judge_failed":
        failed = cursor.failures.get("judge_failed", cursor.failed)
        is_broken = result.exit_code in {126, 127} and cursor.succeeded == cursor.earlier_successes
        if is_broken or min(failed, cursor.failures_in_row) >= _JUDGE_FAILURES_MAX:
            return Cancellation("finished", result.reason, "judge_failed")
    if config.failures_max and cursor.failures_in_row >= config.failures_max:
        count = format_count(cursor.failures_in_row, "job")
        reason = f"{count} failed in a row; the last: {result.reason}"
        return Cancellation("finished", reason, "failures_max")
    return None
