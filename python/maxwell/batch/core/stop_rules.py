"""Decides when a failure ends a batch, because its other tasks could not succeed either."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from maxwell.records.exit_causes import Cancellation
from maxwell.records.judge_rules import SHELL_FAILURES
from maxwell.records.judging import NOT_SCORED
from maxwell.records.model_bill import total
from maxwell.units import format_count

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.config import ProcessConfig
    from maxwell.records.exit_causes import Cause
    from maxwell.records.task_results import TaskResult

_LACK_OF_FUNDS: Final = frozenset({"spend_max", "budget_exhausted", "provider_credit"})
_JUDGE_FAILURES_MAX: Final = 3
"""One task's code can hang or break a judge that works for the others."""
_OVERSIZED_TASKS_MAX: Final = 3
"""How many tasks in a row may exceed a total of which most is left, before the batch ends."""


def after_failure(
    config: ProcessConfig, cursor: BatchCursor, result: TaskResult, blocker: str
) -> Cancellation | None:
    """Returns why a failed job, which the cursor has counted, ends its batch, if it does.

    `blocker` is the reason, shared by all jobs, for which the job's last model call failed. If that
    is the total, but less than half of it is spent, this task may only have been too large.
    """
    is_oversized = blocker == "total" and _may_cover_smaller_tasks(config, cursor)
    if blocker and not is_oversized:
        outcome = "bankrupt" if result.cause in _LACK_OF_FUNDS else "finished"
        return Cancellation(outcome, result.reason, cast("Cause", result.cause))
    if result.cause == "judge_failed" and _is_judge_broken(cursor, result):
        return Cancellation("finished", result.reason, "judge_failed")
    if config.failures_max and cursor.failures_in_row >= config.failures_max:
        count = format_count(cursor.failures_in_row, "job")
        reason = f"{count} failed in a row; the last: {result.reason}"
        return Cancellation("finished", reason, "failures_max")
    return None


def _may_cover_smaller_tasks(config: ProcessConfig, cursor: BatchCursor) -> bool:
    if cursor.failures_in_row >= _OVERSIZED_TASKS_MAX:
        return False
    return 2 * total(cursor.models).cost_microusd < (config.total_spend_max_microusd or 0)


def _is_judge_broken(cursor: BatchCursor, result: TaskResult) -> bool:
    is_withheld = result.judged_next is not None and result.judged_next.obstacle == "crash"
    if result.exit_code == NOT_SCORED or is_withheld:  # Repeats and `crash_stops` handle these.
        return False
    has_accepted_any = cursor.succeeded != cursor.earlier_successes
    if result.exit_code in SHELL_FAILURES and not has_accepted_any:  # The shell cannot run it.
        return True
    failures = cursor.failures.get("judge_failed", cursor.failed)
    return min(failures, cursor.failures_in_row) >= _JUDGE_FAILURES_MAX
