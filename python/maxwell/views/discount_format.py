"""States what reused replies and `--discount` saved, and what a discount would have saved."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import format_cost, format_count

if TYPE_CHECKING:
    from maxwell.config.replay_source import ReplaySource
    from maxwell.records.call_list import ModelCall
    from maxwell.records.model_bill import ModelBill

_DIGITS: Final = 12
_ADVICE_PERCENT: Final = 20
"""A bill suggests `--discount cache` if that would have saved more than this share of it."""


def reuse_text(count: int, saved_microusd: int, source: ReplaySource | None) -> str:
    """States how many replies were reused, and names the run that a batch replays."""
    text = f"reused {format_count(count, 'reply', 'replies')}"
    if count:
        text += f", which saved {format_cost(saved_microusd)}"
    if source is None:
        return text
    score = f" (signed score {source.score_sha256[:_DIGITS]})" if source.score_sha256 else ""
    return f"replay of {source.run!r}{score}: {text}"


def discount_lines(
    bill: ModelBill, discounts: tuple[str, ...] = (), source: ReplaySource | None = None
) -> list[str]:
    """Returns lines about a bill's reused replies, its discounts, and a large missed saving.

    `discounts` are those of the job, which are named even if they changed nothing.
    """
    lines = [reuse_text(bill.reused, bill.reused_microusd, source)] if bill.reused or source else []
    savings = _savings(bill)
    parts = [
        f"--discount {name} {_saving_text(saved_microusd)}{_cause_text(bill, name)}"
        for name, saved_microusd in savings.items()
        if saved_microusd or (name in discounts and bill.cost_microusd)
    ]
    if any(savings.values()):
        undiscounted = format_cost(bill.cost_microusd + sum(savings.values()))
        parts.append(f"the calls would otherwise have cost {undiscounted}")
    if parts:
        lines.append("; ".join(parts))
    missed_microusd = bill.cache_missed_microusd
    is_large = 100 * missed_microusd > _ADVICE_PERCENT * bill.cost_microusd
    if is_large and "cache" not in discounts:
        lines.append(f"--discount cache would have saved about {format_cost(missed_microusd)}")
    return lines


def call_savings_text(call: ModelCall) -> str:
    """States the effect of each discount on one call; empty if there is none."""
    if call.is_reused:
        return f"reused, saved {format_cost(call.reused_microusd)}"
    savings = _savings(call).items()
    return ", ".join(f"{name} {_saving_text(microusd)}" for name, microusd in savings if microusd)


def _savings(charge: ModelBill | ModelCall) -> dict[str, int]:
    return {"cache": charge.cache_saved_microusd, "flex": charge.flex_saved_microusd}


def _cause_text(bill: ModelBill, name: str) -> str:
    """Says why a discount has saved less than it could have; empty if no cause is known."""
    if name == "cache" and bill.markers_rejected:
        calls = format_count(bill.markers_rejected, "call")
        return f" (the provider rejected the markers of {calls})"
    if _savings(bill)[name]:
        return ""
    if name == "cache":
        return "" if bill.marked else " (it marks only continued, unmarked Claude conversations)"
    return "" if bill.flexed else " (no flex tier was available, or the program chose a tier)"


def _saving_text(saved_microusd: int) -> str:
    if saved_microusd < 0:
        return f"lost {format_cost(-saved_microusd)}"
    return f"saved {format_cost(saved_microusd)}" if saved_microusd else "saved nothing"
