"""Describes the changes that the gateway made to requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.units import format_count

if TYPE_CHECKING:
    from maxwell.records.model_bill import ModelBill, RequestChange


def change_text(change: RequestChange) -> str:
    """Describes one change. The result can quote the program, and is not escaped."""
    if change.kind == "usage":
        return "asked for usage"
    if change.sent is None:
        return f"removed {change.field}"
    before = "" if change.requested is None else f" from {_value_text(change.requested)}"
    purpose = " for a trial" if change.kind == "trial_max" else ""
    return f"set {change.field}{before} to {_value_text(change.sent)}{purpose}"


def _value_text(value: int | str) -> str:
    return f"{value:,}" if type(value) is int else str(value)


def restriction_parts(bill: ModelBill) -> list[str]:
    """Counts the calls whose changes can affect their answers."""
    counts = {
        "lowered the output maximum": bill.max_lowered,
        "limited web searches": bill.searches_limited,
    }
    return _parts(counts)


def change_lines(bill: ModelBill) -> list[str]:
    """Returns a line that counts the changed calls by kind, if there are any."""
    counts = {
        "set a trial's output maximum": bill.trials,
        "added an output maximum": bill.max_added,
        "set the service tier": bill.tier_set,
        "added cache markers": bill.marked,
        "chose the flex tier": bill.flexed,
        "asked for usage": bill.usage_asked,
    }
    parts = restriction_parts(bill) + _parts(counts)
    return [f"changes to requests: {'; '.join(parts)}"] if parts else []


def _parts(counts: dict[str, int]) -> list[str]:
    return [f"{text} in {format_count(calls, 'call')}" for text, calls in counts.items() if calls]
