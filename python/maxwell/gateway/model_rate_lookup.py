"""Looks up a model's price and energy: in the user's tariff file first, then in published data."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

from maxwell.gateway.billing_ipc import FALLBACK_NAME, TariffEntry
from maxwell.gateway.error_responses import Refusal
from maxwell.gateway.model_servers.selection import loopback_address
from maxwell.gateway.prices import Prices, prices_from_tariff
from maxwell.gateway.providers import AZURE, OLLAMA, OLLAMA_PORT, PROVIDERS
from maxwell.gateway.published_rates import (
    NAME_LENGTH_MAX,
    EnergyRates,
    find_energy_rates,
    find_output_max,
    find_prices,
    nearest_energy_rates,
)
from maxwell.gateway.tariff_file import ENERGY_EXAMPLE, MONEY_EXAMPLE, TIERS, dearest_names
from maxwell.records.model_bill import LOCAL_SERVER_SOURCE
from maxwell.units import format_energy, format_power
from maxwell.util.install_hints import extra_command, has_ecologits

if TYPE_CHECKING:
    from collections.abc import Mapping

_CACHED_MODELS: Final = 1_000
_FIRST_RESERVATION_MS: Final = 100
"""CPU time that a call to a metered server reserves at first: two polls of one busy core."""
_LOCAL: Final = prices_from_tariff("local", TariffEntry(input_microusd=0, source="local model"), {})


class ModelRates(NamedTuple):
    """A model's prices, energy rates and token limits. None means unknown.

    Attributes:
        context_window: maximum input tokens.
        output_max: maximum output tokens.
        is_user_priced: whether the user's tariff file determines the price.
        is_published: whether the model has a published price, even if the tariff overrides it.
    """

    prices: Prices | None
    joules: EnergyRates | None
    context_window: int | None = None
    output_max: int | None = None
    is_user_priced: bool = False
    is_published: bool = False

    @property
    def cost_source(self) -> str:
        """The source of the price; empty if the price is unknown."""
        return "" if self.prices is None else self.prices.source

    @property
    def energy_source(self) -> str:
        """The source of the energy estimate; empty if there is no estimate."""
        return "" if self.joules is None else self.joules.source

    def energy_uj(self, input_tokens: int, output_tokens: int, completions: int) -> int:
        """Returns the energy of a call, or 0 if it is unknown."""
        if (joules := self.joules) is None:
            return 0
        tokens_uj = input_tokens * joules.input_uj + output_tokens * joules.token_uj
        return completions * joules.call_uj + tokens_uj


class Tariff:
    """Looks up and caches model prices and energy rates.

    Args:
        entries: entries of the user's tariff file, by model name as written.
        file: the tariff file's path, for error messages.

    Attributes:
        terms: returns a model's rates, given its name, provider and provider URL, and the core
            power if that URL is a metered model server.
    """

    def __init__(self, entries: Mapping[str, TariffEntry], file: str) -> None:
        self._entries = entries
        self._dearest = dearest_names(entries)
        self._file = file
        self.terms = lru_cache(_CACHED_MODELS)(self._look_up)

    def check(
        self,
        terms: ModelRates,
        model: str,
        provider: str,
        requires: tuple[bool, bool],
        *,
        writes: bool,
        address: str = "",
    ) -> None:
        """Checks that a model has the rates needed to enforce a budget's limits.

        The two flags in `requires` demand an energy estimate and a price, respectively.
        If the provider's `address` is local, the error also suggests metering the server.

        Raises:
            Refusal: a required rate is missing. The message shows the tariff file line to add.
        """
        no_energy = requires[0] and terms.joules is None
        no_cost = requires[1] and terms.prices is None
        if not (no_energy or no_cost):
            return
        shown = model[:NAME_LENGTH_MAX].replace("\\", "\\\\").replace('"', '\\"')
        joules = ENERGY_EXAMPLE if writes else ENERGY_EXAMPLE.replace("output", "input")
        missing = " or ".join(["price"] * no_cost + ["energy figure"] * no_energy)
        keys = [MONEY_EXAMPLE] * (terms.prices is None) + [joules] * (terms.joules is None)
        hint = ""
        if provider == AZURE and terms.prices is None:
            keys, hint = ['model = "…"'], ", naming the deployment's model"
        elif no_energy and not has_ecologits():
            hint = f"; published estimates come with: {extra_command('models')}"
        elif no_energy and writes and (near := nearest_energy_rates(shown)) is not None:
            hint = f'; "{near[0]}" is estimated at {format_energy(near[1].token_uj)} a token'
        if not terms.is_published and (
            terms.prices not in (None, _LOCAL) or terms.joules is not None
        ):
            hint += "; if the model already has a line, add the key to that one"
        remedy = "Add"
        can_meter = not (terms.is_published or _is_cloud(model, address))
        if can_meter and (server := loopback_address(address)):
            remedy = (
                f"If it runs on this machine, use --model-server {server} (model_servers in a "
                "fleet file). Otherwise add"
            )
        if no_cost:
            hint += "; --fallback-price sets a price for all unlisted models"
        raise Refusal(
            "request",
            f'no {missing} is known for "{shown}", so the limit cannot be enforced. '
            f'{remedy} this line to {self._file}: "{shown}" = {{ {", ".join(keys)} }}{hint}',
        )

    def _look_up(
        self, model: str, provider: str, address: str, core_power_mw: int | None = None
    ) -> ModelRates:
        is_latest = model.lower().endswith(":latest")
        names = [model, model.rpartition(":")[0] if is_latest else model]
        alias = next((entry.model for name in names for entry in self._matches(name)), "")
        model = alias or model
        if _is_local(model, provider, address):
            prices, listed_as = _LOCAL, model
        else:
            prices = find_prices(model, address, PROVIDERS[provider].price_id or provider)
            listed_as = model if prices is None else prices.model_id
        terms = ModelRates(
            prices,
            find_energy_rates(model) or find_energy_rates(listed_as),
            None if prices is None else prices.context_window,
            find_output_max(listed_as),
            is_user_priced=bool(alias),
            is_published=prices not in (None, _LOCAL),
        )
        if core_power_mw is not None and not (terms.is_published or _is_cloud(model, address)):
            terms = terms._replace(prices=_LOCAL, joules=metered_rates(core_power_mw).joules)
        # More specific entries override less specific ones.
        for name in reversed([*names, model, listed_as]):
            for entry in reversed(self._matches(name)):
                terms = self._apply(name, entry, terms)
        fallback = self._entries.get(FALLBACK_NAME)
        if terms.prices is None and fallback is not None and fallback.input_microusd is not None:
            terms = terms._replace(prices=prices_from_tariff(model.lower(), fallback, {}))
        return terms

    def _matches(self, name: str) -> list[TariffEntry]:
        """Returns the entry with this exact spelling, then the dearest one in any case."""
        keys = (name, self._dearest.get(name.lower(), name))
        return [self._entries[key] for key in keys if key in self._entries]

    def _apply(self, name: str, entry: TariffEntry, terms: ModelRates) -> ModelRates:
        if entry.input_microusd is not None:
            tiers = {
                tier: found
                for tier in TIERS
                for found in reversed(self._matches(f"{name}@{tier}"))
                if found.input_microusd is not None
            }
            if fast := tiers.get("fast") or tiers.get("priority"):
                # OpenAI has two names for this tier.
                tiers = {"fast": fast, "priority": fast} | tiers
            terms = terms._replace(
                prices=prices_from_tariff(name.lower(), entry, tiers), is_user_priced=True
            )
        if entry.input_uj is not None:
            joules = EnergyRates(
                entry.call_uj, entry.output_uj, entry.source, entry.input_uj, entry.ignores_input
            )
            terms = terms._replace(joules=joules)
        return terms._replace(output_max=entry.output_tokens_max or terms.output_max)


def metered_rates(core_power_mw: int) -> ModelRates:
    """Returns the rates of a model that is billed by CPU time: its first reservation, and 0 USD."""
    source = f"{LOCAL_SERVER_SOURCE} at {format_power(core_power_mw)} per core"
    return ModelRates(_LOCAL, EnergyRates(core_power_mw * _FIRST_RESERVATION_MS, 0, source))


def _is_local(model: str, provider: str, address: str) -> bool:
    """Returns whether the model runs on the user's own Ollama server."""
    is_ollama = provider == OLLAMA or urlsplit(address).netloc.endswith(f":{OLLAMA_PORT}")
    return is_ollama and not _is_cloud(model, address)


def _is_cloud(model: str, address: str) -> bool:
    """Returns whether the model runs in Ollama's cloud, possibly through a local server."""
    host = urlsplit(address).netloc.split(":")[0]
    return host.endswith("ollama.com") or model.endswith((":cloud", "-cloud"))
