"""Looks up a model's price and energy: in the user's tariff file first, then in published data.

A lookup follows an alias in the tariff file, starts from the published rates, and lays the matching
entries over them: patterns first, and the requested name last. The fallback price fills any gap.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

from maxwell.gateway.shared.billing_ipc import FALLBACK_NAME, TariffEntry
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.price_list.contents import package_list
from maxwell.gateway.shared.providers import (
    AZURE,
    NAME_LENGTH_MAX,
    OLLAMA,
    OLLAMA_PORT,
    PROVIDERS,
    provider_spec,
)
from maxwell.gateway.shared.server_selection import loopback_address
from maxwell.gateway.shared.tariff_file import MONEY_EXAMPLE, TIERS, dearest_names
from maxwell.gateway.worker.pricing.energy_estimates import (
    EnergyRates,
    default_energy_rates,
    find_energy_rates,
)
from maxwell.gateway.worker.pricing.model_families import find_output_max
from maxwell.gateway.worker.pricing.prices import Prices, prices_from_tariff
from maxwell.gateway.worker.pricing.published_rates import (
    find_prices,
    meant_model,
    most_expensive_model,
)
from maxwell.gateway.worker.pricing.reply_bounds import find_context, find_reply_bound
from maxwell.units import format_power

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.gateway.shared.price_list.contents import PriceList
    from maxwell.gateway.shared.rate_limit_ipc import StatedLimits

_CACHED_MODELS: Final = 1_000
_FIRST_RESERVATION_MS: Final = 100
"""CPU time that a call to a metered server reserves at first: two polls of one busy core."""
_LOCAL: Final = prices_from_tariff("local", TariffEntry(input_microusd=0, source="local model"), {})


def _matches(pattern: str, name: str) -> bool:
    """Returns whether a name matches, in any case. `*` stands for any text.

    >>> _matches("gpt-*-mini*", "GPT-4.1-mini"), _matches("a*a", "a")
    (True, False)
    """
    first, *middle, last = pattern.lower().split("*")
    name = name.lower()
    if not name.startswith(first):
        return False
    rest = name.removeprefix(first)
    for part in filter(None, middle):
        _, found, rest = rest.partition(part)
        if not found:
            return False
    return rest.endswith(last)


class ModelRates(NamedTuple):
    """A model's prices, energy rates and token limits. None means unknown.

    Attributes:
        context_window: maximum input tokens.
        output_max: the output tokens to reserve if a request states no maximum.
        is_user_priced: whether the user's tariff file determines the price.
        is_published: whether the model has a published price, even if the tariff overrides it.
        own_output_max: the length by which the provider itself ends a response: the
            model's maximum, or else its context window.
        name: the model that an alias stands for, or else the requested name.
        limits: the rate limits that the tariff file states.
    """

    prices: Prices | None
    joules: EnergyRates
    context_window: int | None = None
    output_max: int | None = None
    is_user_priced: bool = False
    is_published: bool = False
    own_output_max: int | None = None
    name: str = ""
    limits: StatedLimits | None = None

    @property
    def cost_source(self) -> str:
        return "" if self.prices is None else self.prices.source

    @property
    def energy_source(self) -> str:
        return self.joules.source

    def energy_uj(
        self, input_tokens: int, output_tokens: int, completions: int, cached: int | None = None
    ) -> int:
        """Returns the energy of a call; the most that it can be if `cached` tokens are unknown."""
        joules = self.joules
        if cached is None:
            cached = input_tokens if joules.cached_uj > joules.input_uj else 0
        input_uj = (input_tokens - cached) * joules.input_uj + cached * joules.cached_uj
        return completions * joules.call_uj + input_uj + output_tokens * joules.token_uj


class Tariff:
    """Looks up and caches model prices and energy rates.

    Args:
        entries: entries of the user's tariff file, by model name as written.
        file: the tariff file's path, for error messages.
        price_list: the published prices; by default, those inside `genai-prices`.

    Attributes:
        terms: returns a model's rates, given its name, provider and provider URL, and the core
            power if that URL is a metered model server.
    """

    def __init__(
        self, entries: Mapping[str, TariffEntry], file: str, price_list: PriceList | None = None
    ) -> None:
        self.price_list: Final = price_list
        self._entries = entries
        self._dearest = dearest_names(entries)
        patterns = (name for name in entries if "*" in name and name != FALLBACK_NAME)
        self._patterns = sorted(patterns, key=lambda name: name.count("*") - len(name))
        self._file = file
        self.terms = lru_cache(_CACHED_MODELS)(self._look_up)

    def most_expensive_model(self, provider: str) -> str:
        return most_expensive_model(provider, self.price_list or package_list())

    def check_tier(
        self, terms: ModelRates, model: str, context: dict[str, str], advice: str
    ) -> None:
        """Checks that the service tier in `context` has a price, for a hard dollar limit.

        Raises:
            Refusal: it has none. The message shows the tariff file line to add, and `advice`.
        """
        if terms.prices and (tiers := terms.prices.unpriced_tiers(context, datetime.now(UTC))):
            shown = _escaped(model)
            raise Refusal(
                "request",
                f'no price is known for the tier {tiers[0][:40]!r} of "{shown}", so the limit '
                f"cannot be enforced. Remove the tier from the request, or {advice}, or add its "
                f'price to {self._file}: "{shown}" = {{ {MONEY_EXAMPLE} }}',
            )

    def check_price(
        self, terms: ModelRates, model: str, provider: str, address: str, *, is_holder: bool
    ) -> None:
        """Checks that a model has a price, for a dollar limit.

        Raises:
            Refusal: it has none. The message shows the tariff file line to add, unless the caller
                `is_holder` of a grant, and so cannot change the node's prices.
        """
        if terms.prices is not None:
            return
        shown = _escaped(model)
        suggestion = self._suggestion(model, provider, address)
        problem = f'no price is known for "{shown}"{suggestion}, so the limit cannot be enforced'
        if is_holder:
            advice = "Ask the node's operator to run `maxwell prices update`, or to set a price"
            raise Refusal("request", f"{problem}. {advice}")
        keys, hint, remedy = MONEY_EXAMPLE, "", "If the model is new, run `maxwell prices update`"
        if provider == AZURE:
            keys, hint = 'model = "…"', ", naming the deployment's model"
        if self._entries_named(model):
            hint += "; if the model already has a line, add the keys to that one"
        if not _is_cloud(model, address) and (server := loopback_address(address)):
            remedy += (
                f". If it runs on this machine, use --model-server {server} (model_servers in a "
                "fleet file)"
            )
        raise Refusal(
            "request",
            f"{problem}. {remedy}. "
            f'Otherwise add this line to {self._file}: "{shown}" = {{ {keys} }}{hint}; '
            "--fallback-price sets a price for all unlisted models",
        )

    def _suggestion(self, model: str, provider: str, address: str) -> str:
        """Names the model that an unpriced name may be a misspelling of; otherwise empty."""
        if provider == AZURE:
            return ""  # Its users choose the names of their deployments.
        if len(model) > NAME_LENGTH_MAX:
            return ""  # The cache must not keep it.
        price_id = provider_spec(provider).price_id or provider
        meant = meant_model(model, address, price_id, self.price_list or package_list())
        return "" if meant is None else f" (did you mean {meant!r}?)"

    def _look_up(
        self, model: str, provider: str, address: str, core_power_mw: int | None = None
    ) -> ModelRates:
        is_latest = model.lower().endswith(":latest")
        names = [model, model.rpartition(":")[0] if is_latest else model]
        patterns = self._patterns_for(names)
        if provider not in PROVIDERS:  # Two servers may sell one model at different prices.
            own = [f"{provider}/{name}" for name in names]
            matching = self._patterns_for(own)
            patterns = [*(one for one in matching if one.startswith(f"{provider}/")), *patterns]
            names = own + names
        entries = (entry for name in (*names, *patterns) for entry in self._entries_named(name))
        alias = next((entry.model for entry in entries), "")
        model = alias or model
        if is_local := _is_local(model, provider, address):
            prices, listed_as = _LOCAL, model
        else:
            price_id = provider_spec(provider).price_id or provider
            prices = find_prices(model, address, price_id, self.price_list)
            listed_as = model if prices is None else prices.model_id
        output_max = find_output_max(model) or find_output_max(listed_as)
        # Reserving `own_output_max` lets a request go out with no maximum, so too low a figure
        # breaks a limit. Where it is cleared, a limited call is sent with a maximum instead.
        own_output_max = output_max
        if is_local or alias:
            own_output_max = None
        elif prices is not None and core_power_mw is None:
            own_output_max = find_reply_bound(model, provider, prices, output_max)
            if own_output_max != output_max:
                output_max = None  # The maker's maximum does not apply at this host.
        terms = ModelRates(
            prices,
            find_energy_rates(model) or find_energy_rates(listed_as) or default_energy_rates(model),
            None if prices is None else find_context(model, provider, prices),
            output_max,
            is_user_priced=bool(alias),
            is_published=prices not in (None, _LOCAL),
            own_output_max=own_output_max,
            name=model,
        )
        if core_power_mw is not None and not (terms.is_published or _is_cloud(model, address)):
            terms = terms._replace(prices=_LOCAL, joules=metered_rates(core_power_mw).joules)
        # The requested names win (a named server's `SERVER/NAME` first), then an alias's target,
        # the price list's name and the patterns. The loop runs in reverse, so the winner is last.
        patterns += self._patterns_for([model]) if alias else []
        for name in reversed([*names, model, listed_as, *patterns]):
            for entry in reversed(self._entries_named(name)):
                terms = self._apply(name, model if name in patterns else name, entry, terms)
        fallback = self._entries.get(FALLBACK_NAME)
        if terms.prices is None and fallback is not None and fallback.input_microusd is not None:
            terms = terms._replace(prices=prices_from_tariff(model.lower(), fallback, {}))
        if terms.limits is None:
            # Harnesses spell a model with its provider, but send the name alone.
            full = [f"{provider}/{name}" for name in (*names, listed_as)]
            prefixed = (one for one in self._patterns_for(full) if one.startswith(f"{provider}/"))
            keys = (*full, *prefixed, FALLBACK_NAME)
            stated = (entry.limits for key in keys for entry in self._entries_named(key))
            terms = terms._replace(limits=next(filter(None, stated), None))
        return terms

    def _patterns_for(self, models: Sequence[str]) -> list[str]:
        """Returns the wildcard entries that match any name, those with the most text first."""
        return [one for one in self._patterns if any(_matches(one, name) for name in models)]

    def _entries_named(self, name: str) -> list[TariffEntry]:
        """Returns the entry with this exact spelling, then the dearest one in any case."""
        keys = (name, self._dearest.get(name.lower(), name))
        return [self._entries[key] for key in keys if key in self._entries]

    def _apply(self, name: str, model: str, entry: TariffEntry, terms: ModelRates) -> ModelRates:
        """Overrides a model's rates with the entry called `name`."""
        if entry.input_microusd is not None:
            tiers = {
                tier: found
                for tier in TIERS
                for found in reversed(self._entries_named(f"{name}@{tier}"))
                if found.input_microusd is not None
            }
            if fast := tiers.get("fast") or tiers.get("priority"):
                # OpenAI has two names for this tier.
                tiers = {"fast": fast, "priority": fast} | tiers
            terms = terms._replace(
                prices=prices_from_tariff(model.lower(), entry, tiers), is_user_priced=True
            )
        if entry.input_uj is not None:
            joules = EnergyRates(
                entry.call_uj,
                entry.output_uj,
                "tariff",
                entry.source,
                entry.input_uj,
                entry.input_uj if entry.cached_uj is None else entry.cached_uj,
                entry.ignores_input,
            )
            terms = terms._replace(joules=joules)
        if entry.output_tokens_max:
            # The provider does not stop at the user's maximum unless the gateway sends it.
            terms = terms._replace(output_max=entry.output_tokens_max, own_output_max=None)
        return terms if entry.limits is None else terms._replace(limits=entry.limits)


def metered_rates(core_power_mw: int) -> ModelRates:
    """Returns the rates of a model that is billed by CPU time: its first reservation, and 0 USD."""
    source = f"server CPU time at {format_power(core_power_mw)} per core"
    call_uj = core_power_mw * _FIRST_RESERVATION_MS
    return ModelRates(_LOCAL, EnergyRates(call_uj, 0, "server_cpu", source))


def _is_local(model: str, provider: str, address: str) -> bool:
    """Returns whether the model runs on the user's own Ollama server."""
    is_ollama = provider == OLLAMA or urlsplit(address).netloc.endswith(f":{OLLAMA_PORT}")
    return is_ollama and not _is_cloud(model, address)


def _is_cloud(model: str, address: str) -> bool:
    """Returns whether the model runs in Ollama's cloud, possibly through a local server."""
    host = urlsplit(address).netloc.split(":")[0]
    return host.endswith("ollama.com") or model.endswith((":cloud", "-cloud"))


def _escaped(model: str) -> str:
    """Returns a model's name as the content of a TOML string."""
    return model[:NAME_LENGTH_MAX].replace("\\", "\\\\").replace('"', '\\"')
