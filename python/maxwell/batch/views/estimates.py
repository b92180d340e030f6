"""Estimates the time and the dollars that a batch's remaining tasks need."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.api.batch_progress import progress_of, scores_of
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.records.api.models import Process


def seconds_per_task(batch: Process) -> float | None:
    """Returns the pace since the latest `resume` or `retry`, or None until a task has ended."""
    progress = progress_of(batch)
    earlier = progress.earlier_successes + progress.earlier_failures
    ended = progress.succeeded + progress.failed - earlier
    return batch.age_ms / 1_000 / ended if ended > 0 else None


def payable_tasks(batch: Process) -> int:
    """Estimates how many of the queued and active tasks can end within the total."""
    progress, bill = progress_of(batch), total(batch.models)
    left = progress.queued + progress.active
    confirmed = bill.cost_microusd - bill.unconfirmed_microusd
    if progress.total_spend_max_microusd is None or confirmed <= 0:
        return left
    room = progress.total_spend_max_microusd - bill.cost_microusd
    covered = room * (progress.succeeded + progress.failed) // confirmed
    return min(left, max(progress.active, covered))


def higher_total_microusd(batch: Process, tasks: int, *, is_exhausted: bool) -> int | None:
    """Returns a total that should cover `tasks` more tasks, or None if the present one does."""
    progress, bill = progress_of(batch), total(batch.models)
    if (limit := progress.total_spend_max_microusd) is None:
        return None
    # A call starts only if its worst case fits, which is what an unconfirmed call was charged.
    reservation = bill.unconfirmed_microusd // max(1, bill.reserve_charged)
    spent = max(bill.cost_microusd, progress.total_spent_microusd)
    next_attempt = progress.attempt_cost_microusd + spent - bill.cost_microusd
    needed = max(_rest_microusd(batch, tasks), next_attempt)
    if not batch.has_soft_limit:
        needed += max(bill.wanted_microusd, reservation)  # Room for one call's worst case.
    if spent + needed < limit and not is_exhausted:
        return None
    higher = max(limit, spent) + needed
    if bill.cost_microusd == bill.unconfirmed_microusd:  # The user's total is the only estimate.
        return max(higher, limit + bill.unconfirmed_microusd)
    return higher


def _rest_microusd(batch: Process, tasks: int) -> int:
    """Estimates the cost of some more tasks, with at least a quarter to spare."""
    progress, bill = progress_of(batch), total(batch.models)
    confirmed = bill.cost_microusd - bill.unconfirmed_microusd
    judged_steps = [step for step in progress.steps if step.solved + step.unsolved]
    if judged_steps:  # The tasks that are left are those for the expensive steps.
        mean = max(step.cost_microusd // (step.solved + step.unsolved) for step in judged_steps)
        return 2 * (progress.attempt_cost_microusd or mean) * tasks
    if progress.succeeded:
        scored = progress.succeeded + scores_of(progress).unsolved.count
        return confirmed * tasks * 5 // (4 * scored)
    # No task has shown the whole cost of a success.
    return tasks * (2 * confirmed // max(1, progress.failed) + bill.wanted_microusd)
