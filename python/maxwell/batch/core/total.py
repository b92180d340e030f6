"""The rules that all queues apply to `--total-spend-max`, so that started tasks can finish.

They decide only what starts. The ledger enforces the total on each model call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.core.step_totals import FAILURES_PER_JOB
from maxwell.records.model_bill import total
from maxwell.units import format_cost

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.config import ProcessConfig

ASSUMED_COST_MICROUSD: Final = 1_000_000
"""What a task may cost before any has ended: about twice the mean of recorded SWE-bench runs."""
RUNNING_FACTOR: Final = 3
"""The mean costs kept for a running task. Long tasks accumulate among those that are running."""
_FIRST_JOBS_MIN: Final = 2
_COSTLY_CALLS: Final = 1_000
"""A long task can cost this many of its first calls, because its prompt grows."""
_COSTLY_MICROUSD_MAX: Final = 5 * ASSUMED_COST_MICROUSD


class Spending(NamedTuple):
    """The amounts that the ledger counts against a batch's total."""

    spent_microusd: int = 0
    """The cost of all settled calls, including those of running jobs."""
    withheld_microusd: int = 0
    """The part that an adopted batch leaves for calls that only its home knows of."""
    call_microusd: int = 0
    """The mean cost of its first calls, or 0 before any."""

    def left_microusd(self, limit_microusd: int) -> int:
        return limit_microusd - self.spent_microusd - self.withheld_microusd


def first_jobs(config: ProcessConfig, left_microusd: int, assumed_microusd: int) -> int:
    """Returns how many jobs may run before the cost of any is known."""
    cost = min(config.spend_max_microusd or assumed_microusd, assumed_microusd)
    return max(_FIRST_JOBS_MIN, left_microusd // cost)


def early_jobs(config: ProcessConfig, spending: Spending, left_microusd: int) -> int:
    """Like `first_jobs`, but fewer after costly calls. Cheap ones cannot show a task's length."""
    costly = min(_COSTLY_CALLS * spending.call_microusd, _COSTLY_MICROUSD_MAX)
    return first_jobs(config, left_microusd, max(costly, ASSUMED_COST_MICROUSD))


def trusted_jobs(
    config: ProcessConfig, cursor: BatchCursor, spending: Spending, left_microusd: int
) -> int:
    """Returns how many jobs may run, given that an estimate from few tasks can be far too low.

    Each task that runs to its end adds a job. Failures that cost nothing say little about the rest.
    """
    known = max(cursor.succeeded, cursor.paying_tasks) + cursor.failed // FAILURES_PER_JOB
    return early_jobs(config, spending, left_microusd) + known


def has_soft_room(
    cursor: BatchCursor, spending: Spending, left_microusd: int, expected_microusd: int
) -> bool:
    """Returns whether a soft total has more left than the running tasks are likely to need.

    They may need `expected_microusd`, the mean cost of as many ended tasks, or as much again as
    they have spent. So before any cost is known, every task starts.
    """
    if not cursor.active:
        return left_microusd > 0
    running_microusd = spending.spent_microusd - total(cursor.models).cost_microusd
    return left_microusd > max(expected_microusd, running_microusd)


def has_pacing_limit(config: ProcessConfig) -> bool:
    """Returns whether a batch's dollar limits pace it before any call. A soft total does not."""
    limit = config.own_spend_max_microusd if config.has_soft_limit else config.spend_max_microusd
    return limit is not None


def describe_wait(config: ProcessConfig, cursor: BatchCursor, spending: Spending) -> str:
    """Explains why the next job waits although the total is not spent."""
    left = (config.total_spend_max_microusd or 0) - spending.spent_microusd
    if config.has_soft_limit or len(cursor.active) < trusted_jobs(config, cursor, spending, left):
        return (
            "waiting for running jobs to end before it starts more, because they may need what is "
            "left of --total-spend-max; this needs no action"
        )
    return (
        "starting a few jobs until their cost is known; a --spend-max for each job starts more at "
        "once"
    )


def describe_shortfall(subject: str, config: ProcessConfig, spending: Spending, cost: str) -> str:
    """Explains that the total does not cover another attempt, whose `cost` is given in words."""
    spent = format_cost(spending.spent_microusd)
    limit = format_cost(config.total_spend_max_microusd or 0)
    option = "the soft --total-spend-max" if config.has_soft_limit else "--total-spend-max"
    text = f"{subject} has spent {spent} of {option} {limit}, and {cost}"
    if spending.withheld_microusd:
        withheld = format_cost(spending.withheld_microusd)
        text += f"; {withheld} is withheld for its home node, which is down"
    return text
