"""Estimates a hosted model's energy per token. docs/design/commands.md cites the sources."""

from __future__ import annotations

import logging
import re
from functools import lru_cache
from importlib.metadata import version
from itertools import product
from math import ceil
from typing import Any, Final

import msgspec

from maxwell.gateway.worker.pricing.model_families import bare_name
from maxwell.records.energy_kind import UNCERTAINTY_FACTORS, EnergyKind

_UJ_PER_KWH: Final = 3_600_000_000_000
_TOKENS: Final = 1_000
"""Sampling step for the output's energy, which is linear in the token count."""
_CACHED_MODELS: Final = 1_000
_PROVIDERS: Final = (
    "openai", "anthropic", "google_genai", "mistralai", "cohere", "huggingface_hub"
)  # fmt: skip
_INPUT_UJ_PER_BILLION: Final = 4_000
"""Energy of an uncached token per billion active parameters. Published throughput gives 2-7 mJ."""
_INPUT_TOKENS_PER_OUTPUT_MAX: Final = 23
"""In no source does an output token cost more input tokens than this."""
_CACHE_DIVISOR: Final = 10
"""A cached token only slows down the decoding, by 15-22 % of an uncached token's energy at most."""
_DEFAULT_OUTPUT_UJ: Final = 4_000_000
_DEFAULT_INPUT_UJ: Final = 200_000
_EMBEDDING_MODEL: Final = re.compile(r"embed|\bbge\b|\be5\b|minilm", re.IGNORECASE)


class EnergyRates(msgspec.Struct, frozen=True):
    """A model's energy per call, per output token, and per uncached and cached input token."""

    call_uj: int
    token_uj: int
    kind: EnergyKind
    source: str
    input_uj: int = 0
    cached_uj: int = 0
    ignores_input: bool = False
    """Whether these rates come from a tariff entry that leaves out input tokens."""

    @property
    def is_default(self) -> bool:
        """Whether nothing is known about the model itself."""
        return self.kind == "default_estimate"


def default_energy_rates(model: str) -> EnergyRates:
    """Returns the estimate for an unlisted model. An embedding model has a billion parameters."""
    input_uj = _INPUT_UJ_PER_BILLION if _EMBEDDING_MODEL.search(model) else _DEFAULT_INPUT_UJ
    return EnergyRates(
        call_uj=0,
        token_uj=_DEFAULT_OUTPUT_UJ,
        kind="default_estimate",
        source=f"default estimate, within a factor of {UNCERTAINTY_FACTORS['default_estimate']}",
        input_uj=input_uj,
        cached_uj=input_uj // _CACHE_DIVISOR,
    )


@lru_cache(_CACHED_MODELS)
def find_energy_rates(model: str) -> EnergyRates | None:
    """Returns a model's energy estimate, or None if it is unlisted."""
    from ecologits.model_repository import models
    from ecologits.tracers.utils import llm_impacts

    # Keep its warnings off the program's terminal; the source states the uncertainty.
    logging.getLogger("ecologits").disabled = True
    bare = bare_name(model)
    # OpenRouter writes "claude-sonnet-4.5" for "claude-sonnet-4-5".
    for name, provider in product((model, bare, bare.replace(".", "-")), _PROVIDERS):
        if (listed := models.find_model(provider=provider, model_name=name)) is None:
            continue
        short_uj, long_uj = (
            _energy_uj(llm_impacts(provider, name, n, 1e9)) for n in (_TOKENS, 2 * _TOKENS)
        )
        token_uj = (long_uj - short_uj) / _TOKENS
        parameters = listed.architecture.parameters
        active_billions = _middle(getattr(parameters, "active", parameters))
        input_uj = ceil(
            max(active_billions * _INPUT_UJ_PER_BILLION, token_uj / _INPUT_TOKENS_PER_OUTPUT_MAX)
        )
        return EnergyRates(
            call_uj=max(0, ceil(short_uj - token_uj * _TOKENS)),
            token_uj=ceil(token_uj),
            kind="published_estimate",
            source=(
                f"ecologits {version('ecologits')} plus input, "
                f"within a factor of {UNCERTAINTY_FACTORS['published_estimate']}"
            ),
            input_uj=input_uj,
            cached_uj=input_uj // _CACHE_DIVISOR,
        )
    return None


def _energy_uj(impacts: Any) -> float:  # noqa: ANN401 - ecologits is untyped
    return _middle(impacts.energy.value) * _UJ_PER_KWH


def _middle(value: Any) -> float:  # noqa: ANN401
    """Returns a number, or the middle of a range."""
    return float(getattr(value, "min", value) + getattr(value, "max", value)) / 2
