"""The capacity of the flex tier, and the errors with which providers refuse it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

from support.provider.rate_limits import Verdict, failure


@dataclass
class FlexCapacity:
    refused_percent: float = 0
    """The share of requests that are refused at random."""
    refuses_next: int = 0
    """The number of further requests that are refused in any case."""
    bursts: Sequence[tuple[float, float]] = ()
    """The start and end of each period without capacity, on the clock of `Call.time_s`."""
    refusals: int = 0
    random: Random = field(default_factory=lambda: Random(0))

    def refuses(self, now_s: float) -> bool:
        is_refused = (
            self.refuses_next > 0
            or any(start_s <= now_s < end_s for start_s, end_s in self.bursts)
            or self.random.random() * 100 < self.refused_percent
        )
        self.refuses_next = max(0, self.refuses_next - 1)
        self.refusals += is_refused
        return is_refused


def flex_refusal(style: str) -> Verdict:
    """Returns a refusal, which is free. Gemini's looks like any other overload."""
    if style == "gemini":
        return failure(style, "overload")
    error = {
        "message": "Too few resources. Try again later, or set service_tier=default.",
        "type": "resource_unavailable",
        "param": None,
        "code": "flex_unavailable",
    }
    return Verdict(429, body={"error": error})
