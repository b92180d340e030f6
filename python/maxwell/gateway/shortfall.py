"""Describes the shortfall of a refused model call."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.units import format_cost, format_energy

if TYPE_CHECKING:
    from maxwell.records.amount import Amount


def lacking(least: Amount, left: tuple[int | None, int | None]) -> str:
    """Compares the cost of a call with the amount left, for each limit that it exceeds.

    >>> from maxwell.gateway.purse import Amount
    >>> lacking(Amount(264_000_000, 900), (9_000_000, None))
    'up to 264 J, and 9 J are left'
    """
    texts = [
        f"{write(wanted)}, and {write(there)} are left"
        for wanted, there, write in (
            (least.energy_uj, left[0], format_energy),
            (least.cost_microusd, left[1], format_cost),
        )
        if there is not None and wanted > there
    ]
    return f"up to {'; and up to '.join(texts)}" if texts else "more than there is"
