"""Makes the cost of a portable batch's tasks equal to what their account was charged.

A job's row and the ledger learn of a model call separately, so a lost node leaves them with
different amounts. The ledger is right, because no call is sent before it has the reservation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.model_bill import OTHERS, Bill, ModelBill

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.records.call_approvals import CallUsage
    from maxwell.records.task_results import TaskAttempt, TaskResult

_AMOUNTS: Final = ("calls", "cost_microusd", "unconfirmed_microusd")
_TOKENS: Final = ("input_tokens", "cached_tokens", "output_tokens")
_BILL_FIELDS: Final = (*_AMOUNTS, *_TOKENS, "energy_uj")


def apply_charges(results: TaskResults, cursor: BatchCursor, index: int) -> bool:
    """Corrects a task that has ended, and its batch's cursor. Returns whether they changed."""
    if not cursor.has_charges or index in cursor.active:
        return False
    if (old := results.get(index)) is None:
        return False
    new = _charged(old, results.charges(index).values())
    # Stored charges are incomplete if a node of a release before 0.4.0 ran the task.
    is_incomplete = new.cost_microusd < old.cost_microusd - old.unconfirmed_microusd
    if new == old or is_incomplete:
        return False
    change: dict[str, int] = {key: getattr(new, key) - getattr(old, key) for key in _BILL_FIELDS}

    history = list(old.history)
    for position, part in _split_change(old.history, change).items():
        before = new
        history[position] = _changed_attempt(history[position], part)
        new = replace(new, history=tuple(history))
        cursor.change_steps(before, new, part["unconfirmed_microusd"])
    results.set(index, new)

    old_models = cursor.models
    cursor.models = _changed_models(old_models, change)
    cursor.used_uj += change["energy_uj"]
    cursor.total_spent_microusd = max(0, cursor.total_spent_microusd + change["cost_microusd"])

    if provisional := results.provisional(index):  # Its correction also takes this back.
        removed = Bill((*old_models, *(one.negated() for one in cursor.models))).models()
        bill = Bill((*(one.negated() for one in removed), *provisional.counted.models))
        used_uj = provisional.counted.used_uj + change["energy_uj"]
        counted = replace(provisional.counted, models=tuple(bill.models()), used_uj=used_uj)
        results.set_provisional(index, replace(provisional, counted=counted))
    return True


def _charged(result: TaskResult, charges: Collection[CallUsage]) -> TaskResult:
    """Returns a result with the ledger's amounts."""
    sums = {key: sum(getattr(one, key) for one in charges) for key in _AMOUNTS}
    for key in (*_TOKENS, "model_uj"):  # Either record may lack a lost attempt's last calls.
        sums[key] = max(getattr(result, key), sum(getattr(one, key) for one in charges))
    added_uj = sums["model_uj"] - result.model_uj
    return replace(result, **sums, energy_uj=result.energy_uj + added_uj)


def _split_change(
    history: tuple[TaskAttempt, ...], change: dict[str, int]
) -> dict[int, dict[str, int]]:
    """Divides a correction among the attempts, by position.

    The ledger does not name attempts. One of them gets the correction, and the others give up
    the unconfirmed cost that it does not have.
    """
    misbilled = _misbilled_attempt(history, change["unconfirmed_microusd"])
    rest = dict(change)
    parts = {misbilled: rest}
    for position, attempt in enumerate(history):
        excess_microusd = -rest["unconfirmed_microusd"] - history[misbilled].unconfirmed_microusd
        taken_microusd = min(excess_microusd, attempt.unconfirmed_microusd)
        if position == misbilled or taken_microusd <= 0:
            continue
        parts[position] = dict.fromkeys(change, 0)
        for key in ("cost_microusd", "unconfirmed_microusd"):
            parts[position][key] = -taken_microusd
            rest[key] += taken_microusd
    return parts


def _misbilled_attempt(history: tuple[TaskAttempt, ...], unconfirmed_change_microusd: int) -> int:
    """Returns the position of the attempt that a correction belongs to.

    Unconfirmed cost is taken from the attempt that has most of it. Any other change goes to the
    latest attempt that was interrupted, or else to the last.
    """
    unconfirmed = [attempt.unconfirmed_microusd for attempt in history]
    if unconfirmed_change_microusd < 0 and any(unconfirmed):
        return unconfirmed.index(max(unconfirmed))
    interrupted = (n for n, attempt in enumerate(history) if attempt.verdict == "interrupted")
    return max(interrupted, default=len(history) - 1)


def _changed_attempt(attempt: TaskAttempt, change: dict[str, int]) -> TaskAttempt:
    return replace(
        attempt,
        calls=max(0, attempt.calls + change["calls"]),
        cost_microusd=max(0, attempt.cost_microusd + change["cost_microusd"]),
        energy_uj=max(0, attempt.energy_uj + change["energy_uj"]),
        unconfirmed_microusd=max(0, attempt.unconfirmed_microusd + change["unconfirmed_microusd"]),
    )


def _changed_models(models: tuple[ModelBill, ...], change: dict[str, int]) -> tuple[ModelBill, ...]:
    """The ledger has no model names, so the bills with the most unconfirmed cost change first."""
    bills = list(models or [ModelBill(provider="", model=OTHERS)])
    left = change
    for position, bill in sorted(enumerate(bills), key=lambda item: -item[1].unconfirmed_microusd):
        sums = {key: getattr(bill, key) + amount for key, amount in left.items()}
        left = {key: min(0, amount) for key, amount in sums.items()}
        unknown = max(1, bill.reserve_charged + sums["calls"] - bill.calls)
        sums["reserve_charged"] = unknown if sums["unconfirmed_microusd"] > 0 else 0
        bills[position] = replace(bill, **{key: max(0, amount) for key, amount in sums.items()})
    changed = tuple(bills)
    if any(left.values()) and changed != models:
        return _changed_models(changed, left)  # A correction took more from a model than it had.
    return changed
