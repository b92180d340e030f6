"""Reconstructs the final receipt of a process that was running when the daemon crashed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.subsystems.receipts import credits_of, erasure_of, meters_of
from maxwell.receipts.fields import COMPONENTS, CREDITS, ENERGY, ERASURE, METERS, PRICES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.receipts.fields import Field
    from maxwell.receipts.receipt import Receipt
    from maxwell.records.credits import ProcessStatement

    Figures = Mapping[int, int | str]


def lost_receipt_values(
    last: Receipt | None, statement: ProcessStatement, slot: Slot | None
) -> dict[int, dict[int, int | str]]:
    """Returns the final receipt values: credits from the ledger, others as last known.

    Args:
        last: the process's previous receipt, if any.
        statement: its ledger statement after the lease was closed.
        slot: its meter, if that survived.
    """
    known: dict[int, dict[int, int | str]] = {CREDITS.key: credits_of(slot, statement)}
    if slot is not None:
        known[METERS.key] = meters_of(slot, 0)
        known[PRICES.key] = {1: slot.bid_ppm, 2: slot.price_ppm}
        known[ERASURE.key] = erasure_of(slot)
    values = {
        component.key: {
            field.key: _latest(
                field,
                {} if last is None else last.figures[component.key],
                known.get(component.key, {}),
            )
            for field in component.fields
        }
        for component in COMPONENTS
    }
    energy = values[ENERGY.key]
    uncollected = max(int(energy[2]), 0 if slot is None else slot.uncollected_uj)
    energy |= {1: statement.burned + uncollected, 2: uncollected}
    if last is None:
        energy[3] = energy[1]  # The metering accuracy is unknown.
    return values


def _latest(field: Field, before: Figures, now: Figures) -> int | str:
    """Returns a field's latest known value. Cumulative fields never decrease."""
    if field.kind == "text":
        return before.get(field.key, "modelled")
    value, previous = (int(values.get(field.key, 0)) for values in (now, before))
    return max(value, previous) if field.kind == "grows" or field.key not in now else value
