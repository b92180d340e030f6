"""Marks the dollars and joules that are assumed for model calls whose usage is unknown."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.units import format_cost
from maxwell.views.column_fitting import Column
from maxwell.views.number_format import joules

if TYPE_CHECKING:
    from collections.abc import Iterable


def unconfirmed_suffix(microusd: int = 0, energy_uj: int = 0) -> str:
    """Returns the mark that follows an amount; empty if all of it is confirmed.

    >>> unconfirmed_suffix(energy_uj=2_000_000), unconfirmed_suffix()
    (' (2.00 J unconfirmed)', '')
    """
    amounts = unconfirmed_amounts(microusd, energy_uj)
    return f" ({amounts} unconfirmed)" if amounts else ""


def unconfirmed_amounts(microusd: int, energy_uj: int) -> str:
    """Names the amounts that are not zero."""
    parts = [format_cost(microusd)] if microusd else []
    if energy_uj:
        parts.append(joules(energy_uj))
    return " and ".join(parts)


def unconfirmed_columns(amounts: Iterable[tuple[int, int]]) -> list[Column]:
    """Returns a column for each row's microdollars and microjoules, unless all are zero."""
    cells = [unconfirmed_amounts(*amount) for amount in amounts]
    if not any(cells):
        return []
    return [Column(title="unconfirmed", cells=[cell or "–" for cell in cells], rank=0)]
