"""Parses the user's TOML tariff file, which overrides published model costs.

    "llama3.2" = { input = "0 USD", output = "0 USD", output_energy = "0.5 J" }

Prices are per million tokens. Energy is per token or per call.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Final, cast

import platformdirs

from maxwell.config.error_collector import ErrorCollector
from maxwell.config.table_reader import Source, Table
from maxwell.config.toml_file import read_toml
from maxwell.errors import ConfigError
from maxwell.gateway.shared.billing_ipc import TariffEntry
from maxwell.gateway.shared.providers import PROVIDERS
from maxwell.gateway.shared.rate_limit_ipc import DIMENSIONS, StatedLimits
from maxwell.units import parse_cost_microusd
from maxwell.util.user_file_io import is_present

VARIABLE: Final = "MAXWELL_TARIFF"
MODELS_MAX: Final = 4_096
TIERS: Final = ("priority", "fast", "ultrafast", "flex", "scale")
"""The service tiers that an entry named `MODEL@TIER` can price."""
_TIER_SIMILARITY_MIN: Final = 0.75
"""Catches one swap in `fast`, but not the versions `latest` and `stable`."""
_VERSIONS: Final = ("latest", "stable")
_PRICE_KEYS: Final = (
    "input",
    "cached_input",
    "cache_write",
    "cache_write_long",
    "output",
    "web_search",
)
_ENERGY_KEYS: Final = ("input_energy", "cached_input_energy", "output_energy", "call_energy")
_LIMIT_KEYS: Final = (*(f"{name}_per_minute" for name in DIMENSIONS), "concurrent_calls")
_KEYS: Final = (
    *_PRICE_KEYS,
    "model",
    "output_tokens_max",
    *_ENERGY_KEYS,
    *_LIMIT_KEYS,
    "source",
)
_COUNT: Final = re.compile(r"(?a)(\d{1,13}(?:\.\d{1,6})?(?:e\+?\d\d?)?) ?([km]?)")
MONEY_EXAMPLE: Final = 'input = "… USD", output = "… USD"'
ENERGY_EXAMPLE: Final = 'output_energy = "… J"'


def tariff_file(environ: Mapping[str, str]) -> Path:
    """Returns `MAXWELL_TARIFF`, or the default path in the user's config directory."""
    raw = environ.get(VARIABLE)
    return Path(raw) if raw else Path(platformdirs.user_config_dir("maxwell")) / "tariff.toml"


def read_tariff_file(
    file: Path, *, wanted: bool, warn: Callable[[str], None] = lambda _: None
) -> dict[str, TariffEntry]:
    """Loads tariff entries by model name, as written. The file must exist if `wanted`.

    An entry that conflicts or has no effect only goes to `warn`, because an error would leave a
    command without a limit unmetered.

    Raises:
        ConfigError: MX1001 to MX1006, naming the file, model and key.
    """
    with suppress(OSError):  # Reading the file reports it.
        if not wanted and not is_present(file):
            return {}
    data, text = read_toml(
        file,
        what="tariff",
        such_as="tariff.toml",
        too_long=f"list at most {MODELS_MAX:,} models",
        form=f'write one line per model: "name" = {{ {MONEY_EXAMPLE}, {ENERGY_EXAMPLE} }}',
    )
    if len(data) > MODELS_MAX:
        raise ConfigError(f"{file}: more than {MODELS_MAX:,} models", code="MX1006")
    source = Source(str(file), text, manual="model-gateway")
    errors = ErrorCollector(str(file))
    models: dict[str, TariffEntry] = {}
    for name, value in data.items():
        with errors.collecting():
            if not isinstance(value, Mapping):
                raise ConfigError(
                    f"{source.locate(name, None, None)}: {name[:80]!r}: expected a table, got "
                    f"{type(value).__name__}",
                    code="MX1004",
                    hint=f'write one line per model: "name" = {{ {MONEY_EXAMPLE}, '
                    f"{ENERGY_EXAMPLE} }}; quote names that contain a dot",
                )
            raw = cast("Mapping[str, object]", value)
            models[name] = _read_model(name, raw, source, errors)
    errors.raise_if_any()
    for name, text in _doubts(models, source):
        warn(f"{source.locate(name, None, None)}: {name[:80]!r} {text}")
    return models


def dearest_names(entries: Mapping[str, TariffEntry]) -> dict[str, str]:
    """Maps each lower-case name to its spelling with the highest prices, then the most energy."""

    def cost(name: str) -> tuple[int, ...]:
        entry = entries[name]
        price = -1 if entry.input_microusd is None else entry.input_microusd + entry.output_microusd
        energy = (entry.input_uj or 0) + entry.output_uj + entry.call_uj
        return price, sum(filter(None, _prices(entry))), energy

    return {name.lower(): name for name in sorted(entries, key=cost)}


def _doubts(models: Mapping[str, TariffEntry], source: Source) -> Iterator[tuple[str, str]]:
    """Yields the name of each entry that conflicts with another or has no effect, and why."""
    dearest = dearest_names(models)
    priced = {name.lower() for name, entry in models.items() if entry.input_microusd is not None}

    def both(other: str) -> str:
        return f"and {other[:80]!r} ({source.locate(other, None, None)})"

    for name, entry in models.items():
        if models[other := dearest[name.lower()]] != entry:
            rule = f"each exact spelling uses its own entry, and any other uses {other[:80]!r}"
            yield name, f"{both(other)} differ only in case; {rule}"
        model, _, tier = name.lower().rpartition("@")
        if tier == "priority" and priced >= {model, name.lower(), f"{model}@fast"}:
            fast = dearest[f"{model}@fast"]
            if _prices(models[fast]) != _prices(entry):
                yield name, f"{both(fast)} give one tier two prices; each applies to its own name"
        if name != name.strip():
            yield name, "has no effect: remove the spaces around the name"
        elif name.lower() in PROVIDERS and entry.limits and not entry.model:
            remedy = f'write "{name.lower()}/*" (if it is a model, add model = "{name}")'
            yield name, f"has no effect on that provider; to limit each of its models, {remedy}"
        elif "?" in name:
            yield name, "matches only a literal ?, because the only wildcard is *"
        elif model and not entry.model and (reason := _tier_mistake(name, priced)):
            yield name, f'has no effect {reason} (if it is a model, add model = "{name[:80]}")'


def _tier_mistake(name: str, priced: set[str]) -> str | None:
    """Returns why an entry that seems meant for a service tier would never apply to one.

    Model names also contain `@`, as in `claude-opus-4@20250514`.
    """
    model, _, tier = name.rpartition("@")
    tier = tier.lower()
    if tier in TIERS:
        missing = [key for key in (name, model) if key.lower() not in priced]
        return f"without a price for {missing[0][:80]!r}" if missing else None
    reason = f"because {tier[:80]!r} is not a service tier that can be priced"
    if close := _nearest_tier(tier):
        return f"{reason}; did you mean {close!r}?"
    is_word = tier.isalpha() and tier not in _VERSIONS
    return reason if tier == "batch" or (is_word and model.lower() in priced) else None


def _prices(entry: TariffEntry) -> tuple[int | None, ...]:
    return (
        entry.input_microusd,
        entry.cached_microusd,
        entry.cache_write_microusd,
        entry.cache_write_long_microusd,
        entry.output_microusd,
    )


def _nearest_tier(word: str) -> str | None:
    """Returns the tier that `word` misspells or abbreviates."""
    import difflib

    close = difflib.get_close_matches(word, TIERS, n=1, cutoff=_TIER_SIMILARITY_MIN)
    longer = [tier for tier in TIERS if len(word) >= 4 and tier.startswith(word)]
    return next(iter(close + longer), None)


def _count(value: object) -> object:
    """Returns the integer that a value such as `"30k"` or `2e6` stands for, or else the value."""
    text = str(value).strip().lower()
    # "30.000" is thirty thousand in many countries.
    if (found := _COUNT.fullmatch(text)) and not text.endswith(".000"):
        number = Decimal(found[1]) * {"": 1, "k": 10**3, "m": 10**6}[found[2]]
        return int(number) if number == int(number) else value
    return value


def _read_model(
    name: str, data: Mapping[str, object], source: Source, errors: ErrorCollector
) -> TariffEntry:
    for key, value in data.items():
        if isinstance(value, Mapping) and key not in _KEYS:
            raise ConfigError(
                f"{source.locate(name, None, key)}: {name[:80]!r} has a table {key[:80]!r} in it",
                code="MX1001",
                hint=f'quote names that contain a dot: "{name[:80]}.{key[:80]}" = {{ … }}',
            )
    counts = (*_LIMIT_KEYS, "output_tokens_max")
    data = {key: _count(value) if key in counts else value for key, value in data.items()}
    table = Table(data, source=source, path=name, known=_KEYS, errors=errors)

    def money(key: str) -> int | None:
        if table.has(key):
            with table.collecting():
                return parse_cost_microusd(cast("str", table.raw(key)), what=table.what(key))
        return None

    prices = {key: money(key) for key in _PRICE_KEYS}
    energies = {key: table.energy_uj(key, default=None) for key in _ENERGY_KEYS}
    if table.has("cached_input_energy"):
        table.required("input_energy", example='"… J", the energy of one input token')
    for key in ("input", "output"):
        if any(map(table.has, prices)):
            table.required(key, example=f'"… USD", the price of a million {key} tokens')
    has_energy = any(energy is not None for energy in energies.values())
    if not data.keys() - {"source"}:
        table.report_error(
            None, "it says nothing", code="MX1003", hint=f"add {MONEY_EXAMPLE} or {ENERGY_EXAMPLE}"
        )
    source_label = table.text("source", default="")
    requests, tokens, input_tokens, output_tokens, calls = limits = [
        table.integer(key, default=1, minimum=1, maximum=10**12) if table.has(key) else 0
        for key in _LIMIT_KEYS
    ]
    per_minute = requests, tokens, input_tokens, output_tokens
    return TariffEntry(
        limits=StatedLimits(per_minute, calls) if any(limits) else None,
        input_microusd=prices["input"],
        cached_microusd=prices["cached_input"],
        cache_write_microusd=prices["cache_write"],
        cache_write_long_microusd=prices["cache_write_long"],
        model=table.text("model", default=""),
        output_tokens_max=table.integer("output_tokens_max", default=0, minimum=0, maximum=10**9),
        web_search_microusd=prices["web_search"],
        output_microusd=prices["output"] or 0,
        input_uj=(energies["input_energy"] or 0) if has_energy else None,
        cached_uj=energies["cached_input_energy"],
        ignores_input=table.has("output_energy") and not table.has("input_energy"),
        output_uj=energies["output_energy"] or 0,
        call_uj=energies["call_energy"] or 0,
        source=f"own table: {source_label[:200]}" if source_label else "own table",
    )
