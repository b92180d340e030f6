"""Finds out which calls have a flex tier, a cheaper and slower service, and what it costs."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from math import ceil
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.providers import GEMINI, OPENAI, OPENROUTER
from maxwell.gateway.worker.calls.request_changes import FLEX_TIER
from maxwell.gateway.worker.parsing.json_values import as_object
from maxwell.gateway.worker.parsing.large_requests import with_history
from maxwell.records.model_bill import labelled_cost

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.prices import Prices
    from maxwell.gateway.worker.protocols.base import ApiAdapter, Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.records.model_bill import CallRecord

TIER_SETTING: Final = "service_tier"
_OPEN_TIERS: Final = frozenset({"", "unspecified", "service_tier_unspecified"})
_TEXT_RATES: Final = (("input_mtok",), ("output_mtok",))
_RESOLD_MAKERS: Final = {"openai/": OPENAI, "google/gemini": GEMINI}
"""The makers whose flex tier OpenRouter sells, by the start of its names for their models."""
_TIER_VARIANTS: Final = frozenset({"floor", "free", "nitro"})
"""The suffixes of a model's name with which a program chooses OpenRouter's tier."""


@dataclass(frozen=True, slots=True)
class FlexOffer:
    """A flex tier that a call can ask for.

    Attributes:
        makers_prices: set if only the model's maker publishes the discount. A reseller may serve
            the call at the standard price, so no reservation relies on them.
    """

    at: datetime
    makers_prices: Prices | None = None

    def price(self, usage: Usage, list_price: Callable[[Usage], CallRecord]) -> CallRecord:
        """Prices usage at the tier that it states."""
        if self.makers_prices is None or usage.context.get(TIER_SETTING) != FLEX_TIER:
            return list_price(usage)
        if usage.total("web_searches"):  # Their fees have no discount.
            return list_price(usage)
        record = list_price(at_standard_tier(usage))
        if not record.cost_source:
            return record
        cost_microusd = ceil(self._discounted(record.used.cost_microusd, usage, self.makers_prices))
        return replace(
            record,
            used=replace(record.used, cost_microusd=cost_microusd),
            cost_source=labelled_cost(record.cost_source, ["flex tier at its maker's discount"]),
        )

    def _discounted(self, microusd: int, usage: Usage, prices: Prices) -> Decimal:
        flex = standard = Decimal(0)
        for _, counts in usage.passes:
            flex += prices.cost_microusd(counts, {TIER_SETTING: FLEX_TIER}, self.at)
            standard += prices.cost_microusd(counts, {}, self.at)
        return microusd * flex / standard if standard else Decimal(microusd)


def at_standard_tier(usage: Usage) -> Usage:
    """Returns the same usage at the standard tier."""
    return replace(usage, context=usage.context | {TIER_SETTING: "default"})


async def find_offer(
    api: ApiAdapter, parsed: ModelRequest, upstream: Upstream, at: datetime
) -> FlexOffer | None:
    """Returns None unless a request leaves its tier open, and its model costs less at flex."""
    if not api.has_tiers or parsed.context.get(TIER_SETTING, "") not in _OPEN_TIERS:
        return None
    if "speed" in parsed.context:
        return None
    terms = upstream.terms(parsed.model)
    if upstream.operator != OPENROUTER or terms.is_user_priced:
        return FlexOffer(at) if _is_cheaper(terms.prices, at) else None
    makers_prices = _makers_prices(parsed.model, upstream)
    if not _is_cheaper(makers_prices, at) or await with_history(parsed, _prefers_host):
        return None
    return FlexOffer(at, makers_prices)


def _prefers_host(parsed: ModelRequest) -> bool:
    """The tier would limit a call to the hosts that have it, whichever the program prefers."""
    return bool(as_object(parsed.body.get("provider")).get("order"))


def _makers_prices(model: str, upstream: Upstream) -> Prices | None:
    """Returns the maker's prices for a model at OpenRouter, unless its name chooses a tier."""
    name, *variants = model.split(":")
    if not _TIER_VARIANTS.isdisjoint(variants):
        return None
    for prefix, maker in _RESOLD_MAKERS.items():
        if name.startswith(prefix):
            return upstream.listed_at(maker, name.partition("/")[2]).prices
    return None


def _is_cheaper(prices: Prices | None, at: datetime) -> bool:
    if prices is None:
        return False
    if prices.seller and "claude" in prices.model_id:  # The clouds' common rule excludes it.
        return False
    flex = prices.rates_microusd(_TEXT_RATES, 1, {TIER_SETTING: FLEX_TIER}, at)
    return sum(flex) < sum(prices.rates_microusd(_TEXT_RATES, 1, {}, at))
