"""Decides when a batch must not start further jobs, because they could not succeed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from maxwell.gateway.scheduling.start_window import FIRST_JOBS
from maxwell.records.exit_causes import Cancellation
from maxwell.units import format_cost, format_count

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.daemon.storage.batch_state import BatchCursor
    from maxwell.records.exit_causes import Cause
    from maxwell.records.task_results import TaskResult

_BLOCKING_CAUSES: Final = frozenset({"spend_max", "budget_exhausted", "provider_credit"})
TOTAL_WAIT: Final = "leaving the rest of --total-spend-max to the jobs that are running"


def expected_cost_microusd(cursor: BatchCursor, spent_microusd: int) -> int:
    """Estimates what a task costs, and so what a running one may still need.

    The first tasks to end are the cheap ones, so what the others have spent counts as well.
    """
    return spent_microusd // max(1, cursor.paying_tasks)


def total_has_room(config: ProcessConfig, cursor: BatchCursor, spent_microusd: int) -> bool:
    """Returns whether the total is likely to cover one more task after those that are running."""
    if (limit := config.total_spend_max_microusd) is None:
        return True
    if not (spent_microusd or cursor.succeeded or cursor.failed):  # Nothing is known yet.
        return not config.has_default_parallel or len(cursor.active) < FIRST_JOBS
    needed = expected_cost_microusd(cursor, spent_microusd) * (len(cursor.active) + 1)
    return needed <= limit - spent_microusd and spent_microusd < limit


def total_exhausted(
    config: ProcessConfig, cursor: BatchCursor, spent_microusd: int
) -> Cancellation:
    """Describes the end of a batch whose total does not cover another task."""
    limit, task = (
        config.total_spend_max_microusd or 0,
        expected_cost_microusd(cursor, spent_microusd),
    )
    reason = (
        f"it has spent {format_cost(spent_microusd)} of --total-spend-max {format_cost(limit)}, "
        f"and a task costs about {format_cost(task)}"
    )
    return Cancellation("bankrupt", reason, "spend_max")


def after_failure(
    config: ProcessConfig, cursor: BatchCursor, result: TaskResult, *, is_blocked: bool
) -> Cancellation | None:
    """Returns why a failed job ends its batch, if it does.

    `is_blocked` says whether the job's last model call failed for a reason that all jobs share.
    """
    if is_blocked:
        outcome = "bankrupt" if result.cause in _BLOCKING_CAUSES else "trapped"
        return Cancellation(outcome, result.reason, cast("Cause", result.cause))
    if config.failures_max and cursor.failures_in_row >= config.failures_max:
        count = format_count(cursor.failures_in_row, "job")
        reason = f"{count} failed in a row; the last: {result.reason}"
        return Cancellation("trapped", reason, "failures_max")
    return None
