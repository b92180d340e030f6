"""Makes the cost of a portable batch's tasks equal to what their account was charged.

A job's row and the ledger learn of a model call separately, so a lost node leaves them with
different amounts. The ledger is right, because no call is sent before it has the reservation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.model_bill import OTHERS, Bill, ModelBill

if TYPE_CHECKING:
    from maxwell.daemon.storage.batch_state import BatchCursor
    from maxwell.daemon.storage.task_store import TaskStore

_AMOUNTS: Final = ("calls", "cost_microusd", "unconfirmed_microusd")
_TOKENS: Final = ("input_tokens", "cached_tokens", "output_tokens")


def apply_charges(store: TaskStore, batch: str, cursor: BatchCursor, index: int) -> bool:
    """Corrects a task that has ended, and its batch's cursor. Returns whether they changed."""
    if not cursor.has_charges or index in cursor.active or not (old := store.result(batch, index)):
        return False
    charges = store.charges(batch, index).values()
    sums = {key: sum(getattr(one, key) for one in charges) for key in _AMOUNTS}
    for key in (*_TOKENS, "model_uj"):  # Either record may lack a lost attempt's last calls.
        sums[key] = max(getattr(old, key), sum(getattr(one, key) for one in charges))
    added_uj = sums["model_uj"] - old.model_uj
    new = replace(old, **sums, energy_uj=old.energy_uj + added_uj)
    # The charges are incomplete if a node of an earlier release has joined and run the task.
    if new == old or new.cost_microusd < old.cost_microusd - old.unconfirmed_microusd:
        return False
    change = {key: getattr(new, key) - getattr(old, key) for key in (*_AMOUNTS, *_TOKENS)}
    change["energy_uj"] = added_uj
    history, steps = list(old.history), list(cursor.steps)
    at = max(range(len(history)), key=lambda n: (history[n].verdict == "interrupted", n))
    was = history[at]
    keys = ("calls", "cost_microusd", "energy_uj")
    history[at] = replace(was, **{k: max(0, getattr(was, k) + change[k]) for k in keys})
    if steps:
        steps[was.step] = (
            steps[was.step].after(was, 0, -1).after(history[at], change["unconfirmed_microusd"])
        )
    store.set_result(batch, index, replace(new, history=tuple(history)))
    before = cursor.models
    cursor.models, cursor.steps = _changed(before, change), tuple(steps)
    cursor.used_uj += added_uj
    cursor.total_spent_microusd = max(0, cursor.total_spent_microusd + change["cost_microusd"])
    if provisional := store.provisional(batch, index):  # Its correction also takes this back.
        removed = Bill((*before, *(one.negated() for one in cursor.models))).models()
        bill = Bill((*(one.negated() for one in removed), *provisional.counted.models))
        used_uj = provisional.counted.used_uj + added_uj
        counted = replace(provisional.counted, models=tuple(bill.models()), used_uj=used_uj)
        store.set_provisional(batch, index, replace(provisional, counted=counted))
    return True


def _changed(models: tuple[ModelBill, ...], change: dict[str, int]) -> tuple[ModelBill, ...]:
    """The ledger has no model names, so the bills with the most unconfirmed cost change first."""
    bills, left = list(models or [ModelBill(provider="", model=OTHERS)]), dict(change)
    for at, bill in sorted(enumerate(bills), key=lambda item: -item[1].unconfirmed_microusd):
        sums = {key: getattr(bill, key) + amount for key, amount in left.items()}
        left = {key: min(0, amount) for key, amount in sums.items()}
        unknown = max(1, bill.reserve_charged + sums["calls"] - bill.calls)
        sums["reserve_charged"] = unknown if sums["unconfirmed_microusd"] > 0 else 0
        bills[at] = replace(bill, **{key: max(0, amount) for key, amount in sums.items()})
    if any(left.values()):  # A correction had taken more from one model than it had.
        return _changed(tuple(bills), left) if tuple(bills) != models else models
    return tuple(bills)
