"""Prices the final usage of a call, with its savings and the cost of its waits."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.gateway.worker.pricing.usage_pricing import cache_response_metadata, price_usage

if TYPE_CHECKING:
    from maxwell.gateway.worker.calls.call_bounds import CallBounds
    from maxwell.gateway.worker.calls.call_demand import DemandEstimate
    from maxwell.gateway.worker.calls.discounts import CallDiscounts
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.protocols.base import Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.records.model_bill import CallRecord


@dataclass(slots=True)
class ReplyPricing:
    """Prices the replies to one call, and remembers their sizes for the job's next calls."""

    parsed: ModelRequest
    upstream: Upstream
    bounds: CallBounds
    demand: DemandEstimate
    discounts: CallDiscounts

    def price(self, usage: Usage, call: CallRecord, stated: int | None, tier: str) -> CallRecord:
        """Returns `call` with its usage and cost.

        Args:
            stated: the cost that the reply states, in microdollars.
            tier: the tier that follows from the gateway's choice, rather than the account's.

        Raises:
            ValueError: a fallback model has no price.
        """
        parsed, upstream = self.parsed, self.upstream
        cache_response_metadata(upstream, parsed, usage, self.bounds.digest, tier)
        list_price = partial(price_usage, upstream, parsed, at=self.bounds.at, call=call)
        price = list_price if stated is None else partial(list_price, stated=stated)
        record = self.discounts.on_usage(usage, price(usage), list_price)
        facts = upstream.facts(parsed.model)
        facts.longest_output = max(facts.longest_output, record.output_tokens // parsed.choices)
        tokens, microusd = self.demand.on_usage(usage, record, price)
        if tokens:
            record = replace(record, recomputed_tokens=tokens, recomputed_microusd=microusd)
        return record
