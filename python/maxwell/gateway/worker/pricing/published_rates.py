"""Looks up prices and reads usage with `genai-prices`, which only the gateway process loads.

The list matches many names by their beginning, and Maxwell tries a model's maker if its host has no
entry. Both give a price to a model that the list does not know.

Some entries of the list are known to be wrong. Each correction names the wrong value, and applies
to any list that still has it. The right values are those of LiteLLM 1.115.1.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from genai_prices.data_snapshot import get_snapshot
from genai_prices.data_units import unit_data
from genai_prices.types import (
    ClauseAnd,
    ClauseContains,
    ClauseEndsWith,
    ClauseEquals,
    ClauseOr,
    ClauseStartsWith,
    ModelInfo,
    ModelPrice,
)

from maxwell.errors import near_miss
from maxwell.gateway.shared.price_list.contents import package_list, standard_prices
from maxwell.gateway.shared.providers import ANTHROPIC, AZURE, NAME_LENGTH_MAX, OPENAI
from maxwell.gateway.shared.server_selection import loopback_address
from maxwell.gateway.worker.parsing.json_values import TOKENS_MAX, as_object
from maxwell.gateway.worker.pricing.energy_estimates import find_energy_rates
from maxwell.gateway.worker.pricing.list_watcher import WATCHER
from maxwell.gateway.worker.pricing.model_families import bare_name
from maxwell.gateway.worker.pricing.prices import Prices
from maxwell.gateway.worker.pricing.surcharges import (
    is_govcloud,
    is_regional_openai,
    regional_factor,
)
from maxwell.records.model_bill import labelled_cost, omission_label
from maxwell.records.price_labels import PRICED_AS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from genai_prices.types import MatchLogic, Provider

    from maxwell.gateway.shared.price_list.contents import PriceList

_CACHED_MODELS: Final = 256
_COMPARED_NAMES_MAX: Final = 2_000
"""Twice the models of OpenRouter, which has the most."""
_KNOWN_RATES: Final = frozenset(str(unit.get("price_key", key)) for key, unit in unit_data.items())
"""The rates that the installed package can apply. A newer list may have others."""
_MISSING_ALIASES: Final = (
    (r"(?:apac\.)?(amazon\.nova-2-lite-v1:0)", r"us.\1"),
    (r"(openai\.gpt-oss-\d+b)", r"\1-1:0"),
    (r"gpt-image-2\.6-(flare|sunburst)(?:-\d{4}-\d\d-\d\d)?", r"gpt-image-2.5-\1"),
    (r"mistral-small", "mistral-small-latest"),
    (r"grok-4\.20(?:-(?:\d{4}|beta|experimental|gv2|latest|non|reasoning))+", "grok-4.20"),
)
"""Names that the list lacks, each with one whose price is at least as high in LiteLLM 1.116.0."""
_BEDROCK_EMBEDDING_USD: Final = {
    r"amazon\.nova-2-multimodal-embeddings-v1:0": "0.135",
    r"cohere\.embed-(?:english|multilingual)-v3": "0.1",
    r"(?:(?:eu|global|us)\.)?cohere\.embed-v4:0": "0.12",
}
"""That table's prices per million tokens of text, for models that `genai-prices` lacks."""
_RELEASE: Final = re.compile(
    r"(?:[-@:](?:20\d\d-?\d\d-?\d\d|\d\d-20\d\d|\d\d-\d\d|\d{4}|00\d|latest|preview|exp|default)"
    r"|-v\d+:\d+|-v1)+$"
)
"""The endings that select a release of a model, such as its date."""
_FINE_TUNED: Final = re.compile(r"(ft:[^:]+):.*")


def load() -> None:
    """Preloads the data, so that the first call does not wait for it."""
    WATCHER.load()
    find_energy_rates("")


def find_prices(
    model: str, address: str, provider: str, price_list: PriceList | None = None
) -> Prices | None:
    """Looks up a model's prices by provider address, then provider name, then model name alone.

    The default list is the one inside `genai-prices`.
    """
    if len(model) > NAME_LENGTH_MAX:
        return None
    return _find_prices(model, address, provider, price_list or package_list())


@lru_cache(_CACHED_MODELS)
def _find_prices(model: str, address: str, provider: str, price_list: PriceList) -> Prices | None:
    for name, provider_id, url in _candidates(model, address, provider):
        try:
            seller, listed = price_list.snapshot.find_provider_model(name, None, provider_id, url)
        except LookupError:
            continue
        found = corrected(seller, name, listed)
        rates = {key for prices in standard_prices(found) for key in vars(prices)}
        if rates and rates.isdisjoint(_KNOWN_RATES):
            return None
        labels = [] if found is listed else ["corrected"]
        if not _is_host(seller, address, provider, price_list):
            labels.append(f"{PRICED_AS}{found.id} at {seller.id}")
        elif not is_named(listed, name):
            labels.append(f"{PRICED_AS}{found.id}")
        labels += (omission_label(f"the rate {key}") for key in sorted(rates - _KNOWN_RATES))
        return Prices(
            found,
            labelled_cost(price_list.source, labels),
            search_microusd=corrected_search_microusd(provider, seller, found),
            seller=seller.id,
            regional_factor=regional_factor(model, address),
        )
    return _bedrock_embedding_prices(model, address)


def _candidates(
    model: str, address: str, provider: str
) -> list[tuple[str, str | None, str | None]]:
    """Returns the names to look for, best first, each with a provider's ID, its URL or neither."""
    candidates = [(model, None, address), (model, provider, None)]
    if is_govcloud(model, address) and (claude := re.search(r"anthropic\.claude.*", model)):
        # GovCloud's surcharge replaces that of other regions.
        candidates.insert(0, (f"global.{claude[0]}", "aws", None))
    for pattern, listed in _MISSING_ALIASES:
        if alias := re.fullmatch(pattern, model):
            candidates += [
                (alias.expand(listed), None, address),
                (alias.expand(listed), provider, None),
            ]
    vendor, _, name = model.partition("/")
    if name:
        candidates += [(name, vendor, None), (model.rpartition("/")[2], None, None)]
    return [*candidates, (model, None, None)]


def _is_host(seller: Provider, address: str, provider: str, price_list: PriceList) -> bool:
    """Returns whether calls to an address go to the provider whose price they get."""
    with suppress(LookupError):
        return price_list.snapshot.find_provider(None, None, address) is seller
    # Any host can be behind the variables of OpenAI and Anthropic. A local one is a proxy.
    if provider in {OPENAI, ANTHROPIC} and address and not loopback_address(address):
        return seller.id == OPENAI and is_regional_openai(address)
    with suppress(LookupError):
        return price_list.snapshot.find_provider(None, provider, None) is seller
    return False


def _bedrock_embedding_prices(model: str, address: str) -> Prices | None:
    for pattern, usd in _BEDROCK_EMBEDDING_USD.items():
        if re.fullmatch(pattern, model):
            info = ModelInfo(model, ClauseEquals(model), prices=ModelPrice(input_mtok=Decimal(usd)))
            factor = regional_factor(model, address)
            return Prices(info, "LiteLLM 1.115.1", seller="aws", regional_factor=factor)
    return None


@lru_cache(2)
def most_expensive_model(provider: str, price_list: PriceList) -> str:
    """Returns a provider's most expensive model, preferring models with an energy estimate."""
    kinds, now = (("input_mtok",), ("output_mtok",)), datetime.now(UTC)
    return max(
        (find_energy_rates(m.id) is not None, Prices(m, "").rates_microusd(kinds, 1, {}, now), m.id)
        for m in price_list.snapshot.find_provider(None, provider, None).models
        if not m.deprecated
    )[2]


@lru_cache(_CACHED_MODELS)
def meant_model(model: str, address: str, provider: str, price_list: PriceList) -> str | None:
    """Returns the priced model of a host whose name is closest to a misspelt one, if any is."""
    seller = _find_seller(address, provider, price_list)
    if seller is None:
        return None
    names = (one.id for one in seller.models[:_COMPARED_NAMES_MAX] if not one.deprecated)
    close = near_miss(model, names)
    if close is None or find_prices(close, address, provider, price_list) is None:
        return None
    return close


def _find_seller(address: str, provider: str, price_list: PriceList) -> Provider | None:
    for provider_id, url in ((None, address), (provider, None)):
        with suppress(LookupError):
            return price_list.snapshot.find_provider(None, provider_id, url)
    return None


def read_usage(provider: str, flavor: str, response: Mapping[str, object]) -> dict[str, int] | None:
    """Extracts token counts from a response; returns None if missing or invalid.

    `provider`, `flavor` and the result's keys use the names of `genai_prices`. The rules are always
    those of the installed package, so no stored list can change what is counted.
    """
    try:
        if (counts := _read_plain_usage(provider, flavor, response)) is None:
            found = get_snapshot().find_provider(None, provider, None)
            _, usage = found.extract_usage(response, api_flavor=flavor)
            counts = {key: value for key, value in vars(usage).items() if isinstance(value, int)}
    except ValueError, TypeError, LookupError, ArithmeticError:
        return None
    if "input_tokens" not in counts:
        return None
    return counts if min(counts.values()) >= 0 and max(counts.values()) <= TOKENS_MAX else None


def _read_plain_usage(provider: str, flavor: str, response: object) -> dict[str, int] | None:
    """Follows the library's paths much faster than it does. Returns None for anything unusual."""
    counts: dict[str, int] = {}
    for path, names, required in _usage_paths(provider, flavor):
        fields = as_object(response)
        for key in path:
            fields = as_object(fields[key]) if key in fields else {}
        if None in map(fields.get, required):
            return None
        for key, name in names if fields else ():
            if type(value := fields.get(key)) is int and value >= 0:
                counts[name] = counts.get(name, 0) + value
            elif type(value) is float and value >= 0 and value.is_integer():
                counts[name] = counts.get(name, 0) + int(value)
            elif value is not None:
                return None
    return counts or None


class _Counts(NamedTuple):
    """An object in a response: the keys that lead to it, and each count's key and name."""

    path: tuple[str, ...]
    names: list[tuple[str, str]]
    required: list[str]


@cache
def _usage_paths(provider: str, flavor: str) -> list[_Counts]:
    """Returns the objects that hold counts; nothing if any count is in an array."""
    extractors = get_snapshot().find_provider(None, provider, None).extractors or ()
    extractor = {one.api_flavor: one for one in extractors}[flavor]
    objects: dict[tuple[str, ...], _Counts] = {}
    for mapping in extractor.mappings:
        parts = (
            [part] if isinstance(part, str) else part for part in (extractor.root, mapping.path)
        )
        path = tuple(key if isinstance(key, str) else "" for part in parts for key in part)
        if not all(path):
            return []
        counts = objects.setdefault(path[:-1], _Counts(path[:-1], [], []))
        counts.names.append((path[-1], mapping.dest))
        if mapping.required:
            counts.required.append(path[-1])
    return list(objects.values())


def is_named(model: ModelInfo, name: str) -> bool:
    """Returns whether an entry that matches a name is about that model, or a release of it."""
    name = name.lower()
    return _stem(name) == _stem(model.id) or _spells_out(model.match, name)


def _spells_out(clause: MatchLogic, name: str) -> bool:
    """Returns whether a match rule names this very model, and not just a part of its name."""
    match clause:
        case ClauseOr(or_=parts):
            return any(_spells_out(part, name) for part in parts)
        case ClauseAnd(and_=parts):
            return clause.is_match(name) and any(_spells_out(part, name) for part in parts)
        case (
            ClauseEquals(text)
            | ClauseStartsWith(text)
            | ClauseContains(text)
            | ClauseEndsWith(text)
        ):
            return _stem(text) == _stem(name)
        case _:
            found = re.search(clause.regex, name)
            if found is None or not found[0]:
                return False
            is_open_ended = clause.is_match(f"{name}-unlisted")
            return not is_open_ended or _stem(found[0]) == _stem(name)


def _stem(name: str) -> str:
    """Removes what does not distinguish models: a router's prefix, a release and a tuning ID."""
    name = name.lower()
    if tuned := _FINE_TUNED.fullmatch(name):
        name = tuned[1]
    name = re.sub(r"^(?:us|eu|apac|au|jp|ca|in|global|us-gov|regional)\.", "", bare_name(name))
    return _RELEASE.sub("", name.rstrip("-:@")).replace(".", "-")


class _Moved(NamedTuple):
    """The model that the list gives for an alias, and the one that answers."""

    listed: str
    actual: str


class _Repriced(NamedTuple):
    """USD per million tokens: input and output as listed, and input, cached input and output."""

    listed: tuple[str, str]
    actual: tuple[str, str, str]


_MOVED_ALIASES: Final = {
    ("mistral", "mistral-large-latest"): _Moved("mistral-large", "mistral-large-4-0"),
    ("mistral", "mistral-medium"): _Moved("mistral-medium-3-1", "mistral-medium-3-5"),
}
_WRONG_PRICES: Final = {
    ("deepseek", "deepseek-v3.2"): _Repriced(("0.2288", "0.3432"), ("0.28", "0.028", "0.4")),
    ("together", "Qwen/Qwen4-Max"): _Repriced(("1.425", "4.275"), ("1.5", "0.075", "4.5")),
}
_SEARCH_MICROUSD: Final = {AZURE: 14_000, "x-ai": 5_000}
"""The fee for one web search, by seller."""
_WRONG_SEARCH_USD: Final = (None, 10)
"""The list's wrong fees for a thousand searches at those sellers: none, or the model maker's."""


def corrected(seller: Provider, name: str, found: ModelInfo) -> ModelInfo:
    """Returns the right entry for a name; `found` itself if it needs no correction."""
    moved = _MOVED_ALIASES.get((seller.id, name.lower()))
    if moved is not None and found.id == moved.listed:
        return seller.find_model(moved.actual) or found
    repriced = _WRONG_PRICES.get((seller.id, found.id))
    if repriced is None:
        return found
    if isinstance(found.prices, ModelPrice):
        prices = _right_prices(found.prices, repriced)
    else:
        prices = [replace(one, prices=_right_prices(one.prices, repriced)) for one in found.prices]
    return found if prices == found.prices else replace(found, prices=prices)


def corrected_search_microusd(provider: str, seller: Provider, found: ModelInfo) -> int | None:
    """Returns the right fee for a web search; None if the listed one needs no correction."""
    if provider == AZURE and seller.id != AZURE:  # The entry is another seller's.
        return _SEARCH_MICROUSD[AZURE]
    is_wrong = standard_prices(found)[-1].web_searches_kcount in _WRONG_SEARCH_USD
    return _SEARCH_MICROUSD.get(seller.id) if is_wrong else None


def _right_prices(prices: ModelPrice, repriced: _Repriced) -> ModelPrice:
    if (prices.input_mtok, prices.output_mtok) != tuple(map(Decimal, repriced.listed)):
        return prices
    read, cached, written = map(Decimal, repriced.actual)
    rates = {"input_mtok": read, "cache_read_mtok": cached, "output_mtok": written}
    return ModelPrice(**vars(prices) | rates)
