"""Prices the usage that a provider reports for a call.

The requested model's rates apply, unless the reply names another: a fallback, or the real name of
an unlisted model (`_resolve`). The model behind an alias replaces only the price (`_substitute`).
"""

from __future__ import annotations

from decimal import Decimal
from math import ceil
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.providers import BEDROCK, NAME_LENGTH_MAX
from maxwell.gateway.worker.pricing.model_aliases import is_substitute
from maxwell.gateway.worker.pricing.stated_cost import read_stated_cost
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import labelled_cost, omission_label

if TYPE_CHECKING:
    from datetime import datetime

    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.model_rate_lookup import ModelRates
    from maxwell.gateway.worker.pricing.prices import Prices
    from maxwell.gateway.worker.protocols.base import StreamState, Usage
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.records.model_bill import CallRecord

STATED_SOURCE: Final = "reported by provider"


def cache_response_metadata(
    upstream: Upstream, request: ModelRequest, usage: Usage, digest: str, sent_tier: str
) -> None:
    """Caches the token counts, account defaults and answering model that a response reports."""
    upstream.history.forget(request.conversation)
    for name, tokens in usage.stored.items():
        upstream.history.add(name, tokens)
    upstream.history.add(digest, usage.total("input_tokens"))
    facts, setting = upstream.facts(request.model), request.open_setting
    reported = usage.context.get(setting, "")
    # A response that merely confirms the gateway's own choice says nothing about the account.
    if setting and not (sent_tier and sent_tier == reported):
        facts.defaults[setting] = reported
    if upstream.has_deployments and not upstream.listed(request.model).is_user_priced:
        is_model = usage.model != request.model and _is_name(usage.model)
        if is_model and upstream.listed(usage.model).prices is not None:
            facts.deployed = usage.model
    if _substitute(upstream, request, upstream.listed(request.model), usage.model):
        upstream.add_substitute(request.model, usage.model)


def stated_microusd(upstream: Upstream, state: StreamState) -> int | None:
    """Returns the cost that a response states, if it is certainly in USD."""
    stated = state.stated_cost or read_stated_cost(state.response)
    if stated is not None and (stated.names_usd or upstream.reports_cost):
        return stated.microusd
    return None


def price_usage(
    upstream: Upstream,
    request: ModelRequest,
    usage: Usage,
    at: datetime,
    call: CallRecord,
    stated: int | None = None,
) -> CallRecord:
    """Returns `call` with its usage and cost. Only the total cost is rounded up.

    Args:
        stated: the result of `stated_microusd`. It overrides any price but the user's own.

    Raises:
        ValueError: a fallback model has no price.
    """
    model, terms = _resolve(upstream, request, usage.model)
    labels: list[str] = []
    if substitute := _substitute(upstream, request, terms, usage.model):
        terms = terms._replace(prices=substitute.prices, is_user_priced=substitute.is_user_priced)
        labels.append(f"answered by {usage.model.replace(';', ' ')}")
    if terms.is_user_priced:
        stated = None
    energy_uj, unrated_tokens, cost = 0, 0, Decimal(0)
    speeds = {entry.model: {"speed": entry.speed} for entry in request.attempts if entry.speed}
    for name, counts in usage.passes:  # Each is one run of a model, such as a fallback.
        if name in usage.tool_models:
            rates, context = upstream.listed(name), {}
            if rates.prices is None:
                labels.append(omission_label(f"the cost of {name}"))
        else:
            pass_model, rates = _resolve(upstream, request, name) if name else (model, terms)
            context = request.context | speeds.get(pass_model, {})
            # The reported speed is that of the attempt that answered.
            is_answer = pass_model == model
            context |= {k: v for k, v in usage.context.items() if k != "speed" or is_answer}
        tokens = counts["input_tokens"], counts.get("output_tokens", 0)
        # OpenRouter counts the tokens that a call writes to Gemini's cache as read too.
        unwritten = max(0, tokens[0] - counts.get("cache_write_tokens", 0))
        cached = min(counts.get("cache_read_tokens", 0), unwritten)
        energy_uj += rates.energy_uj(*tokens, request.choices, cached)
        if rates.joules.ignores_input:
            unrated_tokens += counts["input_tokens"]
        if rates.prices is not None and stated is None:
            cost += _token_cost(rates.prices, counts, context, at)
            labels += rates.prices.labels(context, at)
            if searches := counts.get("web_searches"):
                is_preview = request.search is not None and request.search.is_preview
                cost += searches * rates.prices.search_microusd(at, is_preview=is_preview)
    if request.unbounded:
        labels.append(omission_label(f"any unreported fees for {request.unbounded}"))
    cost_source = terms.cost_source
    if cost_source and labels:
        cost_source = labelled_cost(cost_source, labels)
    if stated is not None:
        cost, cost_source = Decimal(stated), STATED_SOURCE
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
        energy_kind=terms.joules.kind,
        cost_source=cost_source,
    )


def _token_cost(
    prices: Prices, counts: dict[str, int], context: dict[str, str], at: datetime
) -> Decimal:
    """Prices token counts. Parts that exceed their total are taken to be in addition to it."""
    try:
        return prices.cost_microusd(counts, context, at)
    except ValueError:
        cache = {key: counts.get(key, 0) for key in ("cache_read_tokens", "cache_write_tokens")}
    output, reasoning = (counts.get(f"output_{kind}tokens", 0) for kind in ("", "reasoning_"))
    uncached = counts["input_tokens"] - cache["cache_write_tokens"]
    totals = {
        "input_tokens": (uncached if uncached >= 0 else counts["input_tokens"])
        + sum(cache.values()),
        "output_tokens": output + (reasoning if reasoning > output else 0),
    }
    return prices.cost_microusd(totals | cache, context, at)


def _resolve(upstream: Upstream, request: ModelRequest, reported: str) -> tuple[str, ModelRates]:
    """Returns the model name and rates to bill, given the model reported in a response."""
    requested = upstream.terms(request.model)
    if reported != request.model and _is_name(reported):
        reported_rates = upstream.listed(reported)
        ids = [terms.prices and terms.prices.model_id for terms in (requested, reported_rates)]
        is_unlisted = requested.prices is None and requested.joules.is_default
        if ids[0] != ids[1] and (request.has_fallbacks or is_unlisted):
            return reported, reported_rates
    return request.model, requested


def _substitute(
    upstream: Upstream, request: ModelRequest, requested: ModelRates, reported: str
) -> ModelRates | None:
    """Returns the rates of the reported model, if the requested name is only an alias of it."""
    if reported == request.model or request.attempts or not _is_name(reported):
        return None
    if upstream.has_deployments or upstream.name == BEDROCK:
        return None
    answering = upstream.listed(reported)
    return answering if is_substitute(requested, answering) else None


def _is_name(text: str) -> bool:
    return 0 < len(text) <= NAME_LENGTH_MAX and text.isprintable()
