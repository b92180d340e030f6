"""Prices the usage that a provider reports for a call."""

from __future__ import annotations

from decimal import Decimal
from math import ceil
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.gateway.published_rates import NAME_LENGTH_MAX
from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from datetime import datetime

    from maxwell.gateway.model_rate_lookup import ModelRates
    from maxwell.gateway.model_request import ModelRequest
    from maxwell.gateway.protocols.base import Usage
    from maxwell.gateway.upstream import Upstream
    from maxwell.records.model_bill import CallRecord


def cache_response_metadata(
    upstream: Upstream, request: ModelRequest, usage: Usage, digest: str
) -> None:
    """Caches the token counts, account defaults and deployed model that a response reports."""
    upstream.history.forget(request.conversation)
    for name, tokens in usage.stored.items():
        upstream.history.add(name, tokens)
    upstream.history.add(digest, usage.total("input_tokens"))
    facts, setting = upstream.facts(request.model), request.open_setting
    reported = usage.context.get(setting, "")
    # A response that merely confirms the gateway's own choice says nothing about the account.
    if setting and not (setting in request.added and request.body[setting] == reported):
        facts.defaults[setting] = reported
    if upstream.has_deployments and not upstream.listed(request.model).is_user_priced:
        is_model = usage.model != request.model and _is_name(usage.model)
        if is_model and upstream.listed(usage.model).prices is not None:
            facts.deployed = usage.model


def price_usage(
    upstream: Upstream, request: ModelRequest, usage: Usage, at: datetime, call: CallRecord
) -> CallRecord:
    """Returns `call` with its usage and cost. Only the total cost is rounded up.

    Raises:
        ValueError: the counts contradict each other, or a fallback model has no price.
    """
    model, terms = _resolve(upstream, request, usage.model)
    energy_uj, unrated_tokens, cost = 0, 0, Decimal(0)
    speeds = {entry.model: {"speed": entry.speed} for entry in request.attempts if entry.speed}
    for name, counts in usage.passes:
        pass_model, rates = _resolve(upstream, request, name) if name else (model, terms)
        context = request.context | speeds.get(pass_model, {})
        # The reported speed is that of the attempt that answered.
        context |= {k: v for k, v in usage.context.items() if k != "speed" or pass_model == model}
        tokens = counts["input_tokens"], counts.get("output_tokens", 0)
        energy_uj += rates.energy_uj(*tokens, request.choices)
        if rates.joules is not None and rates.joules.ignores_input:
            unrated_tokens += counts["input_tokens"]
        if rates.prices is not None:
            cost += rates.prices.cost_microusd(counts, context, at)
            if searches := counts.get("web_searches"):
                is_preview = request.search is not None and request.search.is_preview
                cost += searches * rates.prices.search_microusd(at, is_preview=is_preview)
    cost_source = terms.cost_source
    if upstream.reports_cost and usage.cost_usd is not None and not terms.is_user_priced:
        # Rounding removes binary floating-point noise, which would add a micro-dollar.
        cost, cost_source = round(Decimal(usage.cost_usd) * 1_000_000, 6), "reported by provider"
    elif terms.prices is None and upstream.terms(request.model).prices is not None:
        raise ValueError(f"no price for {model}")
    return replace(
        call,
        model=model,
        used=Amount(energy_uj, ceil(cost)),
        input_tokens=usage.total("input_tokens"),
        cached_tokens=usage.total("cache_read_tokens"),
        output_tokens=usage.total("output_tokens"),
        unrated_tokens=unrated_tokens,
        energy_source=terms.energy_source,
        cost_source=cost_source,
    )


def _resolve(upstream: Upstream, request: ModelRequest, reported: str) -> tuple[str, ModelRates]:
    """Returns the model name and rates to bill, given the model reported in a response."""
    requested = upstream.terms(request.model)
    if reported != request.model and _is_name(reported):
        reported_rates = upstream.listed(reported)
        ids = [terms.prices and terms.prices.model_id for terms in (requested, reported_rates)]
        is_unlisted = requested.prices is None and requested.joules is None
        if ids[0] != ids[1] and (request.has_fallbacks or is_unlisted):
            return reported, reported_rates
    return request.model, requested


def _is_name(text: str) -> bool:
    return 0 < len(text) <= NAME_LENGTH_MAX and text.isprintable()
