"""Recognises a price list that is well formed, but incomplete or wrong."""

from __future__ import annotations

import warnings
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Final

from genai_prices import Usage
from genai_prices.types import TieredPrices

from maxwell.gateway.shared.price_list.contents import package_list, standard_prices
from maxwell.gateway.shared.providers import NAME_LENGTH_MAX, OLLAMA, OPENROUTER, PROVIDERS

if TYPE_CHECKING:
    from genai_prices.types import ModelInfo, ModelPrice, Provider

    from maxwell.gateway.shared.price_list.contents import PriceList

_REQUIRED: Final = [spec.price_id or name for name, spec in PROVIDERS.items() if name != OLLAMA]
_RATE_USD_MAX: Final = 100_000
"""Over a hundred times the highest rate for a million tokens in December 2026."""
_CHANGE_FACTOR_MAX: Final = 100
"""A larger change suggests a wrong unit, such as dollars per token or per thousand."""
_SHRINK_FACTOR_MAX: Final = 4
_CONTEXT_TOKENS_MAX: Final = 10**9


def check_list(prices: PriceList) -> None:
    """Checks a list by itself, and against the package's.

    Raises:
        ValueError: it is damaged. The message names the provider or model.
    """
    found = {provider.id: provider for provider in prices.snapshot.providers}
    if len(found) < len(prices.snapshot.providers):
        raise ValueError("it lists a provider twice")
    if missing := [name for name in _REQUIRED if name not in found]:
        raise ValueError(f"it has no prices for {', '.join(missing)}")
    for provider in found.values():
        _check_provider(provider)
    for known in package_list().snapshot.providers:
        if known.id in _REQUIRED:
            _compare(found[known.id], known)


def _check_provider(provider: Provider) -> None:
    name = provider.id
    try:
        _check_name(name)
        for model in provider.models:
            name = f"{provider.id}/{model.id}"
            _check_model(model)
    except (ValueError, ArithmeticError) as error:
        raise ValueError(f"{name[:NAME_LENGTH_MAX]!r}: {error}") from error


def _check_name(name: str) -> None:
    if not (0 < len(name) <= NAME_LENGTH_MAX and name.isprintable()) or ";" in name:
        raise ValueError("the name cannot be shown on a bill")


def _check_model(model: ModelInfo) -> None:
    _check_name(model.id)
    if model.is_match(""):
        raise ValueError("it matches any name")
    if not 0 <= (model.context_window or 0) <= _CONTEXT_TOKENS_MAX:
        raise ValueError(f"its context window is {model.context_window} tokens")
    if not (periods := standard_prices(model)):
        raise ValueError("it has no prices")
    for listed in (*periods, *(variant.prices for variant in model.price_variants or ())):
        for key, rate in vars(listed).items():
            if wrong := [usd for usd in _amounts(rate) if not 0 <= usd <= _RATE_USD_MAX]:
                raise ValueError(f"{key[:NAME_LENGTH_MAX]!r} is {wrong[0]} USD")
    now = datetime.now(UTC)
    tiers = (model.get_prices(now, variant.when) for variant in model.price_variants or ())
    for listed in (*periods, *tiers):
        _check_calculation(listed)


def _check_calculation(listed: ModelPrice) -> None:
    """Lets the package reject a combination of rates now, instead of after a paid call."""
    with warnings.catch_warnings(action="ignore"):  # The bill names a rate that it does not know.
        listed.calc_price(Usage())


def _amounts(rate: Decimal | TieredPrices | None) -> list[Decimal]:
    if isinstance(rate, TieredPrices):
        return [rate.base, *(tier.price for tier in rate.tiers)]
    return [] if rate is None else [rate]


def _compare(provider: Provider, known: Provider) -> None:
    count, known_count = (sum(not m.deprecated for m in one.models) for one in (provider, known))
    if count * _SHRINK_FACTOR_MAX < known_count:
        raise ValueError(
            f"it has {count} current models of {known.id}, but {package_list().name} has "
            f"{known_count}"
        )
    if known.id == OPENROUTER:  # Its models often become free for a while.
        return
    now = datetime.now(UTC)
    earlier = {model.id: model for model in known.models}
    for model in (one for one in provider.models if one.id in earlier):
        old, new = (vars(one.get_prices(now)) for one in (earlier[model.id], model))
        has_other_units = bool(new.keys() - old.keys())
        for key in ("input_mtok", "output_mtok"):
            if key not in new and has_other_units:
                continue
            before, after = (max(_amounts(one.get(key)), default=Decimal(0)) for one in (old, new))
            if before and not before / _CHANGE_FACTOR_MAX < after < before * _CHANGE_FACTOR_MAX:
                raise ValueError(
                    f"'{known.id}/{model.id}': {key} is {after} USD, but {before} USD in "
                    f"{package_list().name}"
                )
