"""Sums up a passed audit in plain words."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_cost, format_energy

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.market.audit.result import Audit

_PURPOSES: Final = {
    "burned": "their own energy",
    "request_credits": "model calls and other requests",
    "premium": "outbidding others",
    "rent": "memory rent",
    "tax": "erasure tax",
    "admission": "admission",
}


def conclusion(audit: Audit) -> str:
    """Says what the signed records show that the processes paid, and for what."""
    sentences = ["The audit passed.", _receipts_text(audit.receipt_credits)]
    if audit.score is not None and audit.score.billed_microusd:
        dollars = format_cost(audit.score.billed_microusd)
        energy = format_energy(audit.score.total.energy_uj)
        sentences.append(f"With the model calls, the signed bill is {dollars} and {energy}.")
    return " ".join(filter(None, sentences))


def _receipts_text(receipt_credits: Mapping[str, int]) -> str:
    """Lists the payments, largest first; empty if there are none."""
    items = [(receipt_credits.get(name, 0), purpose) for name, purpose in _PURPOSES.items()]
    paid = [(credits, purpose) for credits, purpose in sorted(items, reverse=True) if credits > 0]
    if not paid:
        return ""
    total = format_energy(sum(credits for credits, _ in paid))
    parts = ", ".join(f"{format_energy(credits)} for {purpose}" for credits, purpose in paid)
    return f"Signed receipts show that the processes paid {total} from their balances: {parts}."
