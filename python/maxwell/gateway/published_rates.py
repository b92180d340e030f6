"""Offline model data: prices from `genai-prices`, energy from `ecologits`.

Only the gateway process loads these packages. Without the optional `ecologits`, energy estimates
come only from the user's tariff file.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, lru_cache
from importlib.metadata import version
from itertools import product
from math import ceil
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from genai_prices.data_snapshot import get_snapshot

from maxwell.errors import near_miss
from maxwell.gateway.json_values import TOKENS_MAX
from maxwell.gateway.prices import Prices
from maxwell.records.model_bill import ESTIMATE_SOURCE
from maxwell.util.install_hints import has_ecologits

if TYPE_CHECKING:
    from collections.abc import Mapping

_JOULES_PER_KWH: Final = 3_600_000
_TOKENS: Final = 1_000
"""Sampling step for the energy estimate, which is linear in the token count."""
_CACHED_MODELS: Final = 1_000
NAME_LENGTH_MAX: Final = 200
_ENERGY_PROVIDERS: Final = (
    "openai", "anthropic", "google_genai", "mistralai", "cohere", "huggingface_hub"
)  # fmt: skip
_OUTPUT_MAX: Final = (
    (r"gpt-3\.5|gpt-4(?:-|$)|gpt-4o-2024-05-13", 4_096),
    (r"gpt-4o|gpt-audio|gpt-5.*-chat", 16_384),
    (r"gpt-4\.1", 32_768),
    (r"o[134](?:-|$)", 100_000),
    (r"claude-\w+-4[-.]5", 64_000),
    (r"gemini-(?:2\.5|3)", 65_536),
    (r"deepseek-chat$", 8_192),
)
"""Output token limits of model families that are below the default. Neither `genai-prices` nor
`ecologits` provides them.
"""


class EnergyRates(msgspec.Struct, frozen=True):
    """A model's energy per call, per output token and per input token."""

    call_uj: int
    token_uj: int
    source: str
    input_uj: int = 0
    ignores_input: bool = False
    """Whether these rates come from a tariff entry that leaves out input tokens."""


def load() -> None:
    """Preloads the data, so that the first call does not wait for it."""
    find_prices("", "", "openai")
    find_energy_rates("")


def find_prices(model: str, address: str, provider: str) -> Prices | None:
    """Looks up a model's prices by provider address, then provider name, then model name alone."""
    if len(model) > NAME_LENGTH_MAX:
        return None
    vendor, _, name = model.partition("/")
    candidates = [(model, None, address), (model, provider, None)]
    if name:
        candidates += [(name, vendor, None), (model.rpartition("/")[2], None, None)]
    for reference, provider_id, url in (*candidates, (model, None, None)):
        with suppress(LookupError):
            _, found = get_snapshot().find_provider_model(reference, None, provider_id, url)
            return Prices(found, _price_source())
    return None


@cache
def _price_source() -> str:
    return f"genai-prices {version('genai-prices')}"


@cache
def most_expensive_model(provider: str) -> str:
    """Returns a provider's most expensive model, preferring models with an energy estimate."""
    kinds, now = (["input_mtok"], ["output_mtok"]), datetime.now(UTC)
    return max(
        (find_energy_rates(m.id) is not None, Prices(m, "").rates_microusd(kinds, 1, {}, now), m.id)
        for m in get_snapshot().find_provider(None, provider, None).models
        if not m.deprecated
    )[2]


def _bare_name(model: str) -> str:
    """Removes a router's prefix, and the geography, vendor and version of a Bedrock model ID."""
    name = model.rpartition("/")[2]
    match = re.fullmatch(r"(?:[a-z-]+\.)?(?:anthropic|openai)\.(.+?)(?:-v\d+(?::\d+)?)?", name)
    return match[1] if match else name


def find_output_max(model: str) -> int | None:
    """Returns a model's output token limit, or None if it is unknown."""
    name = _bare_name(model)
    return next((tokens for pattern, tokens in _OUTPUT_MAX if re.match(pattern, name)), None)


@lru_cache(_CACHED_MODELS)
def find_energy_rates(model: str) -> EnergyRates | None:
    """Returns a model's energy estimate; None if it is unlisted or `ecologits` is missing."""
    try:
        from ecologits.model_repository import models
        from ecologits.tracers.utils import llm_impacts
    except ImportError:
        return None
    # Keep its warnings off the program's terminal; `spread` reports the uncertainty.
    logging.getLogger("ecologits").disabled = True
    bare = _bare_name(model)
    # OpenRouter writes "claude-sonnet-4.5" for "claude-sonnet-4-5".
    for name, provider in product((model, bare, bare.replace(".", "-")), _ENERGY_PROVIDERS):
        if models.find_model(provider=provider, model_name=name) is None:
            continue
        low, high = (_kwh(llm_impacts(provider, name, n, 1e9)) for n in (_TOKENS, 2 * _TOKENS))
        token_uj = (sum(high) - sum(low)) / 2 * _JOULES_PER_KWH * 1_000_000 / _TOKENS
        call_uj = sum(low) / 2 * _JOULES_PER_KWH * 1_000_000 - token_uj * _TOKENS
        spread = (low[1] - low[0]) / sum(low)
        return EnergyRates(
            call_uj=max(0, ceil(call_uj)),
            token_uj=ceil(token_uj),
            source=f"{ESTIMATE_SOURCE} {version('ecologits')}, ±{ceil(spread * 100)} %",
        )
    return None


def nearest_energy_rates(model: str) -> tuple[str, EnergyRates] | None:
    """Returns the most similarly named model and its energy estimate, for error hints."""
    if not has_ecologits():
        return None
    from ecologits.model_repository import models

    name = near_miss(model, (m.name for m in models.list_models()))
    found = None if name is None else find_energy_rates(name)
    return None if name is None or found is None else (name, found)


def _kwh(impacts: Any) -> tuple[float, float]:  # noqa: ANN401 - ecologits is untyped
    """Returns the lower and upper bounds of an energy estimate in kWh."""
    value = impacts.energy.value
    return cast("tuple[float, float]", (getattr(value, "min", value), getattr(value, "max", value)))


def read_usage(provider: str, flavor: str, response: Mapping[str, object]) -> dict[str, int] | None:
    """Extracts token counts from a response; returns None if missing or invalid.

    `provider`, `flavor` and the result's keys use the names of `genai_prices`.
    """
    try:
        found = get_snapshot().find_provider(None, provider, None)
        _, usage = found.extract_usage(response, api_flavor=flavor)
    except (ValueError, TypeError, LookupError, ArithmeticError):
        return None
    counts = {key: value for key, value in vars(usage).items() if isinstance(value, int)}
    sane = all(0 <= value <= TOKENS_MAX for value in counts.values())
    return counts if sane and "input_tokens" in counts else None
