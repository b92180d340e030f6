"""Describes the limits that hold model calls, and what the waits have cost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.rate_limits import limit_text
from maxwell.units import format_cost, format_count, format_duration
from maxwell.views.number_format import joules, price, seconds, watts

if TYPE_CHECKING:
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.rate_limits import CallWait, RateLimit

_SOURCES: Final = {
    "headers": "from its headers",
    "refusals": "estimated from refusals",
    "tariff": "from the tariff file",
    "server": "from the server",
    "option": "from --model-power",
}
_CAUSES: Final = {
    "": "funds",
    "account": "the account's unreachable node",
    "power": "the cap on model power",
    "overload": "an overload or outage",
    "slots": "a free slot",
    "flex": "a flex tier",
}


def sized_limit_text(limit: RateLimit) -> str:
    """Names a limit with its size and source, as far as they are known."""
    text = limit_text(limit.binding, limit.provider, limit.model)
    if not limit.capacity:
        return text
    sizes = {"power": watts(limit.capacity), "slots": format_count(limit.capacity, "slot")}
    size = sizes.get(limit.binding, f"{limit.capacity:,} per minute")
    source = _SOURCES.get(limit.source)
    return f"{text} ({size}, {source})" if source else f"{text} ({size})"


def queue_text(limit: RateLimit) -> str:
    """Describes the calls that wait at a limit."""
    if not limit.waiting_calls:
        return "no call is waiting"
    text = f"{format_count(limit.waiting_calls, 'call')} queued"
    text += f", the oldest for {seconds(limit.longest_wait_ms / 1e3)}"
    return f"{text}, price {price(limit.price_ppm)}" if limit.price_ppm else text


def wait_lines(wait: CallWait | None) -> list[str]:
    """Explains the wait of a job's or a batch's calls."""
    if wait is None:
        return []
    waited, bid = seconds(wait.waited_ms / 1e3), price(wait.bid_ppm)
    subject = f"A model call has waited {waited}"
    if wait.calls > 1:
        subject = f"{wait.calls:,} model calls are waiting. The oldest has waited {waited}"
    return [
        f"{subject} for {sized_limit_text(wait.limit)}.",
        f"That call bids {bid} credits/µJ. At this limit: {queue_text(wait.limit)}.",
    ]


def delay_cause(kind: str) -> str:
    """Names a `delayed_by`.

    >>> delay_cause("input_tokens"), delay_cause("")
    ('the limit on input tokens', 'funds')
    """
    return _CAUSES.get(kind) or f"the limit on {kind.replace('_', ' ')}"


def delay_parts(bill: ModelBill) -> list[str]:
    """Describes how long a bill's calls waited, and what that has cost."""
    parts: list[str] = []
    if bill.delayed:
        waited = format_duration(bill.delay_ns)
        parts.append(
            f"{bill.delayed:,} waited for {delay_cause(bill.delayed_by)} ({waited} in total)"
        )
    if bill.retries:
        parts.append(format_count(bill.retries, "retry", "retries"))
    if bill.discarded:
        cost = f" ({format_cost(bill.discarded_microusd)})" if bill.discarded_microusd else ""
        parts.append(f"{bill.discarded:,} discarded to retry with more room{cost}")
    if bill.premium_credits:
        parts.append(f"premium {joules(bill.premium_credits)}")
    if bill.recomputed_tokens:
        parts.append(lost_cache_text(bill.recomputed_tokens, bill.recomputed_microusd))
    return parts


def lost_cache_text(tokens: int, cost_microusd: int) -> str:
    """Describes the input that was computed again because calls waited."""
    text = f"lost the cache of {format_count(tokens, 'token')}"
    return f"{text} ({format_cost(cost_microusd)})" if cost_microusd else text
