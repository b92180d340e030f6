"""The state of the limits at which model calls wait."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.records.batch_standing import Standing

type LimitKind = Literal[
    "requests", "tokens", "input_tokens", "output_tokens", "slots", "overload", "power"
]
"""What a call can wait for. `overload` is a provider that is overloaded or down."""
_MODEL_LENGTH_MAX: Final = 100


def limit_text(kind: str, provider: str, model: str) -> str:
    """Names a limit. The model's name, which a job chooses, is escaped and shortened.

    >>> limit_text("input_tokens", "anthropic", "claude-sonnet-4-6")
    "anthropic's limit on input tokens for claude-sonnet-4-6"
    """
    if len(model) > _MODEL_LENGTH_MAX:
        model = f"{model[: _MODEL_LENGTH_MAX - 1]}…"
    if not model.isprintable():
        model = repr(model)[1:-1]
    if kind == "power":
        return "the cap on model power"
    if kind == "overload":
        return f"the end of an overload or outage of {model} at {provider}"
    if kind == "slots":
        return f"a free slot for {model}"
    return f"{provider}'s limit on {kind.replace('_', ' ') or 'requests'} for {model}"


class RateLimit(msgspec.Struct, frozen=True, kw_only=True):
    """The calls to one provider URL, key and model, and the limit that holds them."""

    provider: str = ""
    model: str = ""
    binding: str = ""
    """The `LimitKind` for which calls wait, or last waited; empty if none has."""
    capacity: int = 0
    """The size of that limit: per minute, in slots, or in milliwatts. 0 if it is unknown."""
    source: str = ""
    """Where `capacity` comes from: `headers`, `refusals`, `tariff`, `server` or `option`."""
    waiting_calls: int = 0
    longest_wait_ms: int = 0
    """The age of the oldest waiting call."""
    price_ppm: int = 0
    """The price of the latest turn that was auctioned, in credits per microjoule."""
    calls_in_flight: int = 0


class CallWait(msgspec.Struct, frozen=True, kw_only=True):
    """A job's model calls that are waiting for a limit."""

    calls: int
    waited_ms: int
    """The age of the oldest."""
    bid_ppm: int
    """Its bid."""
    limit: RateLimit
    """The limit at which it waits."""
    standing: Standing | None = None
    """That of the job's batch on the node that runs the job, if another node holds the batch."""
