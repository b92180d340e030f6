"""Computes dollar costs from a model's price list, published or from the user's tariff file.

`cost_microusd` prices actual usage, and `rates_microusd` a worst case. Both `_resolve` the rates
for the call's time and `context`, which has settings such as its service tier, and then multiply by
factors for an unlisted tier and for the region. `TieredPrices` are unrelated, and go by input size.
"""

from __future__ import annotations

from bisect import bisect_left
from copy import copy
from decimal import Decimal
from functools import partial
from math import prod
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from genai_prices import Usage
from genai_prices.types import ClauseEquals, ModelInfo, ModelPrice, PriceVariant, TieredPrices

from maxwell.gateway.worker.pricing.surcharges import (
    TIER_SETTINGS,
    flex_cache_factor,
    is_standard,
    request_fee_microusd,
    tier_factor,
)
from maxwell.records.model_bill import omission_label

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from maxwell.gateway.shared.billing_ipc import TariffEntry

AUDIO_TOKENS_PER_S: Final = 20
"""The most tokens in a second of audio. A price by the hour is reserved at this rate."""
_ONE: Final = Decimal(1)
_RESOLVED_MAX: Final = 8
_MILLION: Final = 1_000_000
_CACHE_WRITE_FACTOR: Final = Decimal("1.25")
_LONG_CACHE_WRITE_FACTOR: Final = 2
"""Input price multiplier for Anthropic's 1-hour and OpenAI's 12-hour cache writes."""
_US_INFERENCE_FACTOR: Final = Decimal("1.1")
_SEARCH_MICROUSD: Final = 10_000
_PREVIEW_SEARCH_MICROUSD: Final = 25_000
_GEMINI_SEARCH_MICROUSD: Final = 35_000
"""List prices of a web search in November 2025, for the cases that `genai-prices` lacks."""
_ZERO_COUNTS: Final = dict.fromkeys(
    ("cache_read_tokens", "cache_write_tokens", "web_searches", "storage_searches"), 0
)
"""Explicit zero counts, which avoid slow inference of missing counts in `genai-prices`."""
_TEXT_COUNTS: Final = frozenset(
    f"{kind}_tokens"
    for kind in (
        "input",
        "cache_read",
        "cache_write",
        "cache_write_5m",
        "output",
        "output_reasoning",
    )
)
_TEXT_RATES: Final = frozenset(
    {f"{kind}_mtok" for kind in ("input", "cache_read", "cache_write", "cache_write_1h", "output")}
    | {"web_searches_kcount", "storage_searches_kcount"}
)
"""With no other counts and rates than these, a cost is the sum of four products."""

type _Kinds = tuple[tuple[str, ...], tuple[str, ...]]  # The names of input and output rates.


class _Resolved(msgspec.Struct):
    """The price list for one time and one set of pricing settings."""

    listed: ModelPrice
    unlisted_tiers: list[tuple[str, Decimal | None]]
    """Each requested tier that has no listed price, with its price factor."""
    tier_factor: Decimal
    location_factor: Decimal
    thresholds: list[int]
    """The input sizes above which a rate changes, in ascending order."""
    flex_cache: tuple[ModelPrice, Decimal] | None
    """At an unlisted flex tier, the prices and the factor that give the rate of a cache read."""
    highest: dict[tuple[_Kinds, int], tuple[Decimal, Decimal, Decimal]] = {}
    """The input rate, output rate and fee, by kinds and by the number of thresholds passed."""


class Prices:
    """The price list of one model. Results are exact; the caller rounds once per call.

    Args:
        source: the origin of the prices, shown on the bill.
        caches_implicitly: whether a request may incur cache writes without opting in.
        search_microusd: the fee for a web search, if it overrides the published one.
        seller: the provider of published prices, whose unlisted tiers have a surcharge. A price
            from the tariff file applies to every tier that the file does not list.
        regional_factor: the price at the provider's address, relative to the list price.
    """

    def __init__(
        self,
        model: ModelInfo,
        source: str,
        *,
        caches_implicitly: bool = True,
        search_microusd: int | None = None,
        seller: str = "",
        regional_factor: Decimal = _ONE,
    ) -> None:
        self._resolved: dict[tuple[object, ...], _Resolved] = {}
        self._constraints: dict[tuple[str, object], list[Any]] = {}
        """When each listed value of a pricing setting applies."""
        for variant in model.price_variants or ():
            for setting in variant.when.items():
                self._constraints.setdefault(setting, []).append(variant.constraint)
        self.seller = seller
        self._regional_factor = regional_factor
        self._search_microusd = search_microusd
        self._model = model
        self._substitutes: dict[str, Prices] = {}
        self._caches_implicitly = caches_implicitly
        self.source = source
        self.model_id = model.id
        self.context_window = model.context_window

    def covering(self, substitute: Prices) -> Prices:
        """Returns a copy whose worst-case rates also cover a model that may answer instead."""
        if substitute.model_id in self._substitutes:
            return self
        widened = copy(self)
        widened._substitutes = self._substitutes | {substitute.model_id: substitute}
        return widened

    def cost_microusd(
        self, counts: Mapping[str, int], context: Mapping[str, str], at: datetime
    ) -> Decimal:
        """Returns the cost of the given token counts, in microdollars.

        The keys of `counts` are `genai_prices.Usage` field names, plus `cache_write_12h_tokens`.
        Web searches are left out; see `search_microusd`.

        Raises:
            ValueError: the counts contradict each other.
        """
        resolved = self._resolve(context, at)
        listed, factor = resolved.listed, resolved.tier_factor
        counts = {**_ZERO_COUNTS, **counts, "web_searches": 0}
        long_writes = counts.pop("cache_write_12h_tokens", 0)
        if long_writes > counts["cache_write_tokens"]:
            raise ValueError("more 12-hour cache writes than cache writes")
        if (cost := _text_cost_microusd(listed, counts)) is None:
            cost = listed.calc_price(Usage(**counts))["total_price"] * _MILLION
        if long_writes:
            long, short = (
                self._rate(listed, kind, counts["input_tokens"])
                for kind in ("cache_write_12h_mtok", "cache_write_mtok")
            )
            cost += long_writes * (long - short)
        cost *= factor
        if resolved.flex_cache is not None:  # Cache reads have a discount of their own.
            flex_listed, flex_factor = resolved.flex_cache
            counted = self._rate(listed, "cache_read_mtok", counts["input_tokens"]) * factor
            due = self._rate(flex_listed, "cache_read_mtok", counts["input_tokens"]) * flex_factor
            cost += counts["cache_read_tokens"] * max(due - counted, Decimal(0))
        return cost * resolved.location_factor

    def lists(self, setting: str, tier: str, at: datetime) -> bool:
        """Returns whether the price list has an entry for a service tier or speed."""
        for constraint in self._constraints.get((setting, tier), ()):
            if constraint is None or constraint.active(at):
                return True
        return False

    def unpriced_tiers(self, context: Mapping[str, str], at: datetime) -> list[str]:
        """Returns the service tier and speed in `context` whose price has no known bound."""
        return [
            tier for tier, factor in self._resolve(context, at).unlisted_tiers if factor is None
        ]

    def labels(self, context: Mapping[str, str], at: datetime) -> list[str]:
        """Returns the bill's notes on how a cost differs from the list price."""
        region = self._regional_factor
        return ([f"regional endpoint at {region} × list price"] if region != 1 else []) + [
            omission_label(f"any surcharge for the tier {tier[:40]!r}")
            if factor is None
            else f"{tier} tier at an upper bound of {factor} × list price"
            for tier, factor in self._resolve(context, at).unlisted_tiers
        ]

    def search_microusd(self, at: datetime, *, is_preview: bool) -> Decimal:
        if self._search_microusd is not None:
            return Decimal(self._search_microusd)
        if is_preview:
            return Decimal(_PREVIEW_SEARCH_MICROUSD)
        listed = self._rate(self._model.get_prices(at, {}), "web_searches_kcount", 0) * 1_000
        is_gemini = "gemini" in self.model_id
        return listed or Decimal(_GEMINI_SEARCH_MICROUSD if is_gemini else _SEARCH_MICROUSD)

    def rates_microusd(
        self,
        kinds: _Kinds,
        input_tokens: int,
        context: Mapping[str, str],
        at: datetime,
    ) -> tuple[Decimal, Decimal]:
        """Returns the worst-case input cost (with request fees) and cost per output token.

        Args:
            kinds: the rates that may apply to the input and to the output.
            input_tokens: an upper bound on the input.
        """
        resolved = self._resolve(context, at)
        key = kinds, bisect_left(resolved.thresholds, input_tokens)
        if (highest := resolved.highest.get(key)) is None:
            rate = partial(self._rate, resolved.listed, input_tokens=input_tokens)
            if len(resolved.highest) >= _RESOLVED_MAX:
                resolved.highest.clear()
            highest = resolved.highest[key] = (
                max(map(rate, (*kinds[0], "cache_read_mtok"))),
                max(map(rate, kinds[1]), default=Decimal(0)),
                rate("requests_kcount") * 1_000 or request_fee_microusd(self.seller, self.model_id),
            )
        read, written, fee = highest
        factor = resolved.tier_factor * resolved.location_factor
        input_cost, token_cost = (read * input_tokens + fee) * factor, written * factor
        for substitute in self._substitutes.values():
            other_input, other_token = substitute.rates_microusd(kinds, input_tokens, context, at)
            input_cost, token_cost = max(input_cost, other_input), max(token_cost, other_token)
        return input_cost, token_cost

    def _resolve(self, context: Mapping[str, str], at: datetime) -> _Resolved:
        """Returns the prices that apply. Finding them is slow, and they change by the minute."""
        key = (at.toordinal(), at.hour, at.minute, at.tzinfo, *context.items())
        if (resolved := self._resolved.get(key)) is not None:
            return resolved
        tiers = ((setting, context.get(setting, "")) for setting in TIER_SETTINGS)
        unlisted = [
            (tier, tier_factor(self.seller, setting, tier))
            for setting, tier in tiers
            if self.seller and not (is_standard(tier) or self.lists(setting, tier, at))
        ]
        is_us = context.get("inference_geo", "").lower() == "us"
        if len(self._resolved) >= _RESOLVED_MAX:
            self._resolved.clear()
        listed = self._model.get_prices(at, context)
        tiered = (rate for rate in vars(listed).values() if isinstance(rate, TieredPrices))
        factor = prod((one or _ONE for _, one in unlisted), start=_ONE)
        resolved = self._resolved[key] = _Resolved(
            listed,
            unlisted,
            factor,
            self._regional_factor * (_US_INFERENCE_FACTOR if is_us else 1),
            sorted({tier.start for rate in tiered for tier in rate.tiers}),
            self._flex_cache(listed, at) if factor < 1 else None,
        )
        return resolved

    def _flex_cache(self, listed: ModelPrice, at: datetime) -> tuple[ModelPrice, Decimal]:
        if (factor := flex_cache_factor(self.seller, self.model_id)) is not None:
            return listed, factor
        return self._model.get_prices(at, {"processing": "batch"}), _ONE

    def _rate(self, listed: ModelPrice, kind: str, input_tokens: int) -> Decimal:
        """Returns USD per million tokens, which equals micro-dollars per token."""
        rates = cast("dict[str, Decimal | TieredPrices | None]", vars(listed))
        if kind == "added_cache_write_mtok":  # A reseller's list may leave the rate out.
            usual = self._rate(listed, "input_mtok", input_tokens) * _CACHE_WRITE_FACTOR
            return self._rate(listed, "cache_write_mtok", input_tokens) or usual
        if kind == "implicit_cache_write_mtok" and self._caches_implicitly:
            kind = "cache_write_mtok"
        elif kind == "cache_write_12h_mtok":
            # `genai-prices` has no such rate; a tariff file's long-retention rate covers both.
            kind = "cache_write_1h_mtok"
            if rates.get(kind) is None and rates.get("cache_write_mtok") is not None:
                return self._rate(listed, "input_mtok", input_tokens) * _LONG_CACHE_WRITE_FACTOR
        rate = rates.get(kind)
        if kind == "audio_hours" and isinstance(rate, Decimal):
            return rate * _MILLION / (3_600 * AUDIO_TOKENS_PER_S)
        if isinstance(rate, TieredPrices):
            return max([rate.base, *(t.price for t in rate.tiers if input_tokens > t.start)])
        return rate or Decimal(0)


def _text_cost_microusd(listed: ModelPrice, counts: Mapping[str, int]) -> Decimal | None:
    """Prices the usual call much faster than `calc_price`. Returns None for any other call."""
    rates = cast("dict[str, Decimal | TieredPrices | None]", vars(listed))
    if not (rates.keys() <= _TEXT_RATES and _TEXT_COUNTS.issuperset(filter(counts.get, counts))):
        return None
    total, output = counts.get("input_tokens", -1), counts.get("output_tokens", -1)
    read, written = counts["cache_read_tokens"], counts["cache_write_tokens"]
    cost, input_rate = Decimal(0), rates.get("input_mtok")
    for rate, count in (
        (input_rate, total - read - written),
        (rates.get("cache_read_mtok", input_rate), read),
        (rates.get("cache_write_mtok", input_rate), written),
        (rates.get("output_mtok"), output),
    ):
        if rate is None or count < 0:
            return None
        if not count:
            continue
        if isinstance(rate, TieredPrices):
            cost += count * [rate.base, *(t.price for t in rate.tiers if total > t.start)][-1]
        else:
            cost += count * rate
    return cost


def prices_from_tariff(name: str, entry: TariffEntry, tiers: Mapping[str, TariffEntry]) -> Prices:
    """Builds a model's price list from the tariff file, including prices per service tier."""
    variants = [
        PriceVariant({setting: tier}, _model_price(prices))
        for tier, prices in tiers.items()
        for setting in TIER_SETTINGS
    ]
    model = ModelInfo(name, ClauseEquals(name), prices=_model_price(entry), price_variants=variants)
    is_implicit = entry.cache_write_microusd is not None or "gpt-" in name
    return Prices(
        model,
        entry.source,
        caches_implicitly=is_implicit,
        search_microusd=entry.web_search_microusd,
    )


def _model_price(entry: TariffEntry) -> ModelPrice:
    def usd(microusd: int | None, default: Decimal = Decimal(0)) -> Decimal:
        return default if microusd is None else Decimal(microusd) / _MILLION

    base = usd(entry.input_microusd)
    return ModelPrice(
        input_mtok=base,
        output_mtok=usd(entry.output_microusd),
        cache_read_mtok=usd(entry.cached_microusd, base),
        cache_write_mtok=usd(entry.cache_write_microusd, base * _CACHE_WRITE_FACTOR),
        cache_write_1h_mtok=usd(entry.cache_write_long_microusd, base * _LONG_CACHE_WRITE_FACTOR),
    )
