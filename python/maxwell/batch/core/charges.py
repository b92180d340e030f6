"""Corrects the cost of a batch's ended attempts to what their account was charged.

`apply_charges` is for a job that any node of a cluster may run. Its row and the ledger learn of a
model call separately, so a lost node leaves them with different amounts. The ledger is right,
because no call is sent before it has the reservation. `apply_correction` is for a local job whose
calls a crash has interrupted. A cost is *unconfirmed* while it is only the call's reservation.

Both compute a `change`, with the difference in each of `_BILL_FIELDS`, and add it wherever the cost
was counted: to the task's result, its attempts and their steps, and the batch's bills and totals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.model_bill import OTHERS, Bill, ModelBill

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.records.bill_corrections import BillCorrection
    from maxwell.records.call_approvals import CallUsage
    from maxwell.records.task_results import CurvePoint, TaskAttempt, TaskResult

_AMOUNTS: Final = ("calls", "cost_microusd", "unconfirmed_microusd")
_TOKENS: Final = ("input_tokens", "cached_tokens", "output_tokens")
_BILL_FIELDS: Final = (*_AMOUNTS, *_TOKENS, "energy_uj", "unconfirmed_uj")


def apply_charges(results: TaskResults, cursor: BatchCursor, index: int) -> bool:
    """Corrects a task that has ended, and its batch's cursor. Returns whether they changed."""
    if not cursor.has_charges or index in cursor.active:
        return False
    if (old := results.get(index)) is None:
        return False
    new = _charged(old, results.charges(index).values())
    # Stored charges are incomplete if a node that ran the task has not recorded its own.
    is_incomplete = new.cost_microusd < old.cost_microusd - old.unconfirmed_microusd
    if new == old or is_incomplete:
        return False
    change: dict[str, int] = {key: getattr(new, key) - getattr(old, key) for key in _BILL_FIELDS}
    results.set(index, _with_changed_attempts(new, cursor, _split_change(old.history, change)))
    old_models = cursor.models
    cursor.models = _changed_models(old_models, change)
    _change_totals(cursor, change)

    if provisional := results.provisional(index):  # `cluster_exits.correct` must undo this too.
        removed = Bill((*old_models, *(one.negated() for one in cursor.models))).models()
        bill = Bill((*(one.negated() for one in removed), *provisional.counted.models))
        used_uj = provisional.counted.used_uj + change["energy_uj"]
        counted = replace(provisional.counted, models=tuple(bill.models()), used_uj=used_uj)
        results.set_provisional(index, replace(provisional, counted=counted))
    return True


def apply_correction(
    results: TaskResults,
    cursor: BatchCursor,
    index: int,
    pids: Collection[int],
    correction: BillCorrection,
) -> bool:
    """Corrects the local job that ran as `pids`. Returns False if its task has not counted it."""
    old = results.get(index)
    if old is None or not any(pid in pids for pid in old.pids):
        return False
    difference = correction.difference
    change: dict[str, int] = {key: getattr(difference, key) for key in _BILL_FIELDS}
    sums = {key: getattr(old, key) + amount for key, amount in change.items()}
    new = replace(old, **sums, model_uj=old.model_uj + difference.energy_uj)
    # A job that ran only a judge is part of the attempt that it has judged.
    own = (n for n, attempt in enumerate(old.history) if attempt.pid in pids)
    position = next(own, _misbilled_attempt(old.history, difference.unconfirmed_microusd))
    results.set(index, _with_changed_attempts(new, cursor, {position: change}))
    cursor.models = correction.models(cursor.models)
    if difference.cost_microusd < 0:
        cursor.curve = _lowered_curve(cursor.curve, change)
    _change_totals(cursor, change)
    return True


def _with_changed_attempts(
    result: TaskResult, cursor: BatchCursor, parts: dict[int, dict[str, int]]
) -> TaskResult:
    """Changes the attempts at some positions, and the totals of their steps."""
    history = list(result.history)
    for position, part in parts.items():
        before = result
        history[position] = _changed_attempt(history[position], part)
        result = replace(result, history=tuple(history))
        cursor.change_steps(before, result, part["unconfirmed_microusd"])
    return result


def _change_totals(cursor: BatchCursor, change: dict[str, int]) -> None:
    cursor.used_uj += change["energy_uj"]
    cursor.total_spent_microusd = max(0, cursor.total_spent_microusd + change["cost_microusd"])


def _lowered_curve(curve: tuple[CurvePoint, ...], change: dict[str, int]) -> tuple[CurvePoint, ...]:
    """Lowers the curve from the first rise that covers a refund, since points name no attempt."""
    points = list(curve)
    cost_before = 0
    for position, point in enumerate(curve):
        if point.cost_microusd + change["cost_microusd"] >= cost_before:
            points[position:] = [
                replace(
                    later,
                    cost_microusd=later.cost_microusd + change["cost_microusd"],
                    energy_uj=max(0, later.energy_uj + change["energy_uj"]),
                )
                for later in curve[position:]
            ]
            break
        cost_before = point.cost_microusd
    return tuple(points)


def _charged(result: TaskResult, charges: Collection[CallUsage]) -> TaskResult:
    """Returns a result with the ledger's amounts."""
    sums = {key: sum(getattr(one, key) for one in charges) for key in _AMOUNTS}
    for key in _TOKENS:  # Either record may lack a lost attempt's last calls.
        sums[key] = max(getattr(result, key), sum(getattr(one, key) for one in charges))
    # The ledger has only confirmed energy, and that is complete once no cost is unconfirmed.
    is_confirmed = result.unconfirmed_microusd > 0 and not sums["unconfirmed_microusd"]
    sums["unconfirmed_uj"] = 0 if is_confirmed else result.unconfirmed_uj
    recorded_uj = result.model_uj - result.unconfirmed_uj + sums["unconfirmed_uj"]
    sums["model_uj"] = max(recorded_uj, sum(one.model_uj for one in charges))
    added_uj = sums["model_uj"] - result.model_uj
    return replace(result, **sums, energy_uj=result.energy_uj + added_uj)


def _split_change(
    history: tuple[TaskAttempt, ...], change: dict[str, int]
) -> dict[int, dict[str, int]]:
    """Divides a correction among the attempts, by position.

    The ledger does not name attempts, so `_misbilled_attempt` gets all that it can take. If 8 cents
    of unconfirmed cost are refunded and it has only 5, the others give up the remaining 3.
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
    keys = (*_AMOUNTS, "energy_uj", "unconfirmed_uj")
    return replace(attempt, **{key: max(0, getattr(attempt, key) + change[key]) for key in keys})


def _changed_models(models: tuple[ModelBill, ...], change: dict[str, int]) -> tuple[ModelBill, ...]:
    """The ledger has no model names, so the bills with the most unconfirmed cost change first."""
    bills = list(models or [ModelBill(provider="", model=OTHERS)])
    left = change  # The part of the change that no bill has absorbed yet.
    for position, bill in sorted(enumerate(bills), key=lambda item: -item[1].unconfirmed_microusd):
        sums = {key: getattr(bill, key) + amount for key, amount in left.items()}
        left = {key: min(0, amount) for key, amount in sums.items()}
        unconfirmed_calls = max(1, bill.reserve_charged + sums["calls"] - bill.calls)
        sums["reserve_charged"] = unconfirmed_calls if sums["unconfirmed_microusd"] > 0 else 0
        bills[position] = replace(bill, **{key: max(0, amount) for key, amount in sums.items()})
    changed = tuple(bills)
    if any(left.values()) and changed != models:
        return _changed_models(changed, left)  # A correction took more from a model than it had.
    return changed
