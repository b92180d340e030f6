"""Formats a node's credit supply for `maxwell account supply`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.records.api.models import Supply


def supply_lines(supply: Supply) -> list[str]:
    """Describes the origin and current distribution of the credits."""
    kind = "measured" if supply.provenance == "silicon" else supply.provenance
    cap = f"of {format_energy(supply.cap_uj)} allowed by the power cap; energy is {kind}"
    rows = [
        ("minted", None, ""),
        ("  opening", supply.opening_credits, "set by the operator"),
        ("  budget", supply.budget_credits, "set by the operator"),
        ("  power", supply.power_credits, cap),
        ("  adopted", supply.adopted_credits, "taken over from other nodes"),
        ("now held in", None, ""),
        ("  accounts", supply.held_credits, ""),
        ("  grants", supply.granted_credits, ""),
        ("  processes", supply.leased_credits, ""),
        ("  escrows", supply.escrowed_credits, ""),
        ("  burned", supply.burned_credits, ""),
        (
            "  commons",
            supply.commons_credits,
            "premiums, rent, taxes and calls, minus basic income",
        ),
        (
            "  expired",
            supply.expired_credits,
            "income above one hour's worth, payments for jobs on other nodes, and accounts "
            "returned to their home node",
        ),
    ]
    lines: list[str] = []
    for name, credits, note in rows:
        amount = "" if credits is None else format_energy(credits)
        if credits != 0:
            lines.append(f"{name:<11} {amount:>8}  {note}".rstrip())
    return lines
