"""Parses the user's TOML tariff file, which overrides published model costs.

    "llama3.2" = { input = "0 USD", output = "0 USD", output_energy = "0.5 J" }

Prices are per million tokens. Energy is per token or per call.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final, cast

import platformdirs

from maxwell.config.error_collector import ErrorCollector
from maxwell.config.table_reader import Source, Table
from maxwell.config.toml_file import read_toml
from maxwell.errors import ConfigError
from maxwell.gateway.billing_ipc import TariffEntry
from maxwell.units import parse_cost_microusd

VARIABLE: Final = "MAXWELL_TARIFF"
MODELS_MAX: Final = 4_096
TIERS: Final = ("priority", "fast", "ultrafast", "flex", "scale")
"""The service tiers that an entry named `MODEL@TIER` can price."""
_TIER_SIMILARITY_MIN: Final = 0.75
"""Catches one swap in `fast`, but not the versions `latest` and `stable`."""
_PRICE_KEYS: Final = ("input", "cached_input", "cache_write", "cache_write_long", "output")
_KEYS: Final = (
    *_PRICE_KEYS,
    "model",
    "output_tokens_max",
    "input_energy",
    "output_energy",
    "call_energy",
    "source",
)
MONEY_EXAMPLE: Final = 'input = "… USD", output = "… USD"'
ENERGY_EXAMPLE: Final = 'output_energy = "… J"'


def tariff_file(environ: Mapping[str, str]) -> Path:
    """Returns `MAXWELL_TARIFF`, or the default path in the user's config directory."""
    raw = environ.get(VARIABLE)
    return Path(raw) if raw else Path(platformdirs.user_config_dir("maxwell")) / "tariff.toml"


def read_tariff_file(file: Path, *, wanted: bool) -> dict[str, TariffEntry]:
    """Loads tariff entries by lower-case model name. The file must exist if `wanted`.

    Raises:
        ConfigError: MX1001 to MX1008, naming the file, model and key.
    """
    if not wanted and not file.exists():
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
    source = Source(str(file), text)
    errors = ErrorCollector(str(file))
    models: dict[str, TariffEntry] = {}
    names: dict[str, str] = {}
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
            raw = cast(Mapping[str, object], value)
            entry = _read_model(name, raw, source, errors)
            first = names.setdefault(name.lower(), name)
            if models.setdefault(name.lower(), entry) != entry:
                raise _collision(first, name, source, "model", "names are case-insensitive")
    # After an error, tiers would be checked against incomplete entries.
    errors.raise_if_any()
    for name in names.values():
        with errors.collecting():
            _check_tier(name, models, names, source)
    errors.raise_if_any()
    return models


def _collision(first: str, second: str, source: Source, what: str, reason: str) -> ConfigError:
    return ConfigError(
        f"{source.locate(second, None, None)}: {second[:80]!r} names the same {what} as "
        f"{first[:80]!r} ({source.locate(first, None, None)})",
        code="MX1007",
        hint=f"remove one of them; {reason}",
    )


def _check_tier(
    name: str, models: Mapping[str, TariffEntry], names: Mapping[str, str], source: Source
) -> None:
    """Rejects an entry that is meant for a service tier, but would never apply to one.

    Model names also contain `@`, as in `claude-opus-4@20250514`. An entry that sets `model` is
    always taken for a model.
    """
    entry = models[name.lower()]
    model, _, tier = name.lower().rpartition("@")
    if not model:
        return
    where = f"{source.locate(name, None, None)}: {name[:80]!r}"
    fast = models.get(f"{model}@fast") if tier == "priority" and model in models else None
    if fast is not None and _prices(fast) != _prices(entry):
        reason = "fast and priority are two names for one tier"
        raise _collision(names[f"{model}@fast"], name, source, "tier", reason)
    if entry.model:
        return
    as_model = f'if this is the name of a model, add model = "{name[:80]}"'
    if tier not in TIERS:
        if close := _nearest_tier(tier):
            raise ConfigError(
                f"{where}: unknown service tier {tier!r}",
                code="MX1008",
                hint=f"did you mean {close!r}? {as_model[0].upper()}{as_model[1:]}",
            )
        return
    for key, shown in ((name.lower(), name), (model, name.rpartition("@")[0])):
        if key not in models or models[key].input_microusd is None:
            raise ConfigError(
                f"{where}: a service tier has no effect without a price for {shown[:80]!r}",
                code="MX1003",
                hint=f'write "{shown[:80]}" = {{ {MONEY_EXAMPLE} }}; {as_model}',
            )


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
    table = Table(data, source=source, path=name, known=_KEYS, errors=errors)

    def money(key: str) -> int | None:
        if table.has(key):
            with table.collecting():
                return parse_cost_microusd(cast(str, table.raw(key)), what=table.what(key))
        return None

    prices = {key: money(key) for key in _PRICE_KEYS}
    energies = {
        key: table.energy_uj(key, default=None)
        for key in ("input_energy", "output_energy", "call_energy")
    }
    for key in ("input", "output"):
        if any(map(table.has, prices)):
            table.required(key, example='"0 USD"')
    has_energy = any(energy is not None for energy in energies.values())
    if not data.keys() - {"source"}:
        table.report_error(
            None, "it says nothing", code="MX1003", hint=f"add {MONEY_EXAMPLE} or {ENERGY_EXAMPLE}"
        )
    source_label = table.text("source", default="")
    return TariffEntry(
        input_microusd=prices["input"],
        cached_microusd=prices["cached_input"],
        cache_write_microusd=prices["cache_write"],
        cache_write_long_microusd=prices["cache_write_long"],
        model=table.text("model", default=""),
        output_tokens_max=table.integer("output_tokens_max", default=0, minimum=0, maximum=10**9),
        output_microusd=prices["output"] or 0,
        input_uj=(energies["input_energy"] or 0) if has_energy else None,
        ignores_input=table.has("output_energy") and not table.has("input_energy"),
        output_uj=energies["output_energy"] or 0,
        call_uj=energies["call_energy"] or 0,
        source=f"own table: {source_label[:200]}" if source_label else "own table",
    )
