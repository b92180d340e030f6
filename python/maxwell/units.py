"""Parses and formats quantities with units.

Values are integers: microjoules, milliwatts, nanoseconds, bytes and microdollars. Numbers without a
unit are rejected as ambiguous. Parsing is exact, so excess precision is an error and is never
rounded. Digits may be grouped (`10 000 J`, `10_000 J`), but commas are rejected because their
meaning depends on the locale.

Formatting rounds half up to three significant digits unless `exact=True`.
"""

from __future__ import annotations

import re
from decimal import Decimal
from itertools import pairwise
from typing import Final

from maxwell.errors import ConfigError, near_miss

NS_PER_MS: Final = 1_000_000
NS_PER_S: Final = 1_000_000_000
PPM: Final = 1_000_000  # A ratio of one, in parts per million.

# Maximum accepted values. They exceed any real machine's needs, but keep sums and products with
# ppm within the kernel's integer types. 10^12 J would run a kilowatt server for 30 years.
ENERGY_UJ_MAX: Final = 10**18
POWER_MW_MAX: Final = 10**12
DURATION_NS_MAX: Final = 10**18
BYTES_MAX: Final = 2**60
COST_MICROUSD_MAX: Final = 10**15
_PER_DAY: Final = re.compile(r"/ ?(?:day|d)$")

_TEXT_LENGTH_MAX: Final = 64
_QUANTITY: Final = re.compile(
    r"(?P<number>[+-]?(?:\d{1,3}(?: \d{3})+|\d+(?:_\d+)*)(?:\.\d+)?(?:[eE][+-]?\d{1,3})?)"
    r"\s*(?P<unit>[^\W\d_]*)",
    re.ASCII,
)
"""Matches `5J`, `10 000 J`, `10_000 J` or `1.5e3 mJ`, and a number without a unit."""
_COMMAS: Final = re.compile(r"(?P<number>[+-]?\d(?:[\d.,_' ]*\d)?)\s*(?P<unit>[^\W\d_]*)", re.ASCII)
"""Matches numbers with unsupported separators, to provide a specific hint."""
_SIGN: Final = re.compile(r"\$\s*([^$]+)|([^$]+?)\s*\$")
_SPAN: Final = re.compile(r"(?:\d+(?:\.\d+)?\s*[a-z]+\s*){2,6}", re.ASCII)
_SPAN_PART: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([a-z]+)", re.ASCII)
"""Matches one component of a compound duration such as `1h30m`."""

_ENERGY: Final[dict[str, int]] = {
    "uJ": 1,
    "mJ": 10**3,
    "J": 10**6,
    "kJ": 10**9,
    "MJ": 10**12,
    "GJ": 10**15,
    "mWh": 3_600_000,
    "Wh": 3_600_000_000,
    "kWh": 3_600_000_000_000,
}
_POWER: Final[dict[str, int]] = {"mW": 1, "W": 10**3, "kW": 10**6, "MW": 10**9}
_DURATION: Final[dict[str, int]] = {
    "ns": 1,
    "us": 10**3,
    "ms": 10**6,
    "s": 10**9,
    "min": 60 * 10**9,
    "h": 3600 * 10**9,
    "d": 24 * 3600 * 10**9,
}
_UNIT_ALIASES: Final = {
    "m": "min",
    "sec": "s",
    "secs": "s",
    "second": "s",
    "seconds": "s",
    "mins": "min",
    "minute": "min",
    "minutes": "min",
    "hr": "h",
    "hrs": "h",
    "hour": "h",
    "hours": "h",
    "day": "d",
    "days": "d",
    "joule": "J",
    "joules": "J",
    "watt": "W",
    "watts": "W",
    "dollar": "USD",
    "dollars": "USD",
}
"""Unambiguous aliases for units."""
_BYTES: Final[dict[str, int]] = {
    "B": 1,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
}
_COST: Final[dict[str, int]] = {"uUSD": 1, "mUSD": 10**3, "USD": 10**6}
_KINDS: Final = {
    "energy": (_ENERGY, "J", "5 J"),
    "power": (_POWER, "W", "10 W"),
    "duration": (_DURATION, "s", "75 s"),
    "memory size": (_BYTES, "MiB", "64 MiB"),
    "cost": (_COST, "USD", "0.50 USD"),
}


def parse_energy_uj(text: str | float, *, what: str) -> int:
    """Returns an energy in microjoules.

    Args:
        text: such as `"5 J"`, `"20 mJ"`, `"3 Wh"` or `"1.5 kJ"`; units uJ, mJ, J, kJ, MJ, GJ,
            mWh, Wh, kWh (also with µ). A bare number is refused.
        what: the name of the value for the error, such as `process "leech": funds`.

    Raises:
        ConfigError: MX1005 without a unit or with a wrong one, MX1006 when out of range.

    >>> parse_energy_uj("1.5 kJ", what="funds")
    1500000000
    """
    return _parse(text, kind="energy", what=what, value_max=ENERGY_UJ_MAX)


def parse_power_mw(text: str | float, *, what: str) -> int:
    """Returns a power in milliwatts; units mW, W, kW, MW.

    Raises:
        ConfigError: MX1005 without a unit or with a wrong one, MX1006 when out of range.

    >>> parse_power_mw("12 W", what="power")
    12000
    """
    return _parse(text, kind="power", what=what, value_max=POWER_MW_MAX)


def parse_duration_ns(text: str | float, *, what: str) -> int:
    """Returns a duration in nanoseconds; units ns, us (µs), ms, s, min (m), h, and `1h30m`.

    Raises:
        ConfigError: MX1005 without a unit or with a wrong one, MX1006 when out of range.

    >>> parse_duration_ns("2 min", what="duration"), parse_duration_ns("1h30m", what="duration")
    (120000000000, 5400000000000)
    """
    parts = _span_parts(text) if isinstance(text, str) else []
    if not parts:
        return _parse(text, kind="duration", what=what, value_max=DURATION_NS_MAX)
    total = sum(_parse(p, kind="duration", what=what, value_max=DURATION_NS_MAX) for p in parts)
    if total > DURATION_NS_MAX:
        raise _range_error(str(text), "duration", what, DURATION_NS_MAX)
    return total


def parse_bytes(text: str | float, *, what: str) -> int:
    """Returns a memory size in bytes; units B, KiB, MiB, GiB, TiB (powers of 1024).

    Units such as `MB` are rejected because they may mean either 10^6 or 2^20 bytes.

    Raises:
        ConfigError: MX1005 for a missing or invalid unit, MX1006 if out of range.

    >>> parse_bytes("64 MiB", what="memory_max")
    67108864
    """
    return _parse(text, kind="memory size", what=what, value_max=BYTES_MAX)


def parse_cost_microusd(text: str | float, *, what: str) -> int:
    """Returns an amount of money in millionths of a dollar; units uUSD (µUSD), mUSD, USD, or `$`.

    Raises:
        ConfigError: MX1005 without a unit or with a wrong one, MX1006 when out of range.

    >>> parse_cost_microusd("0.50 USD", what="spend-max")
    500000
    """
    if isinstance(text, str) and _PER_DAY.search(text.rstrip()):
        raise ConfigError(
            f"{what}: only an account can have a daily limit: {text[:80]!r}",
            code="MX1005",
            hint="omit /day, or use `maxwell account limit` on a node",
        )
    if isinstance(text, str) and (amount := _SIGN.fullmatch(text.strip())):
        text = f"{amount[1] or amount[2]} USD"
    return _parse(text, kind="cost", what=what, value_max=COST_MICROUSD_MAX)


def parse_daily_cost_microusd(text: object, *, what: str) -> int:
    """Returns an amount of money per day in millionths of a dollar.

    Raises:
        ConfigError: MX1005 without `/day` or a valid unit, MX1006 when out of range.

    >>> parse_daily_cost_microusd("5USD/day", what="spend-max")
    5000000
    """
    amount, count = _PER_DAY.subn("", text.rstrip()) if isinstance(text, str) else ("", 0)
    hint = 'use a value such as "5USD/day"'
    if not count or "/" in amount:
        message = f"{what}: expected an amount per day: {str(text)[:80]!r}"
        raise ConfigError(message, code="MX1005", hint=hint)
    try:
        return parse_cost_microusd(amount, what=what)
    except ConfigError as error:
        error.hint = hint
        raise


def format_daily_cost(microusd: int) -> str:
    """Formats an amount of money per day, such as `5.00 USD/day`."""
    return f"{format_cost(microusd, exact=True)}/day"


def format_energy(uj: int, *, exact: bool = False) -> str:
    """Formats a signed energy for display, such as `12.3 J`.

    >>> format_energy(12_345_678), format_energy(-1500), format_energy(20_000_000)
    ('12.3 J', '-1.5 mJ', '20 J')
    """
    return _format(
        uj,
        (("µJ", 1), ("mJ", 10**3), ("J", 10**6), ("kJ", 10**9), ("MJ", 10**12), ("GJ", 10**15)),
        exact=exact,
    )


def format_power(mw: int, *, exact: bool = False) -> str:
    """Formats a signed power for display, such as `3.2 W`.

    >>> format_power(3200)
    '3.2 W'
    """
    return _format(mw, (("mW", 1), ("W", 10**3), ("kW", 10**6), ("MW", 10**9)), exact=exact)


def format_count(count: int, noun: str, plural: str = "") -> str:
    """Formats a count with its noun.

    >>> format_count(1, "proof"), format_count(2_000, "batch", "batches")
    ('1 proof', '2,000 batches')
    """
    return f"{count:,} {noun if count == 1 else plural or f'{noun}s'}"


def format_bytes(n: int, *, exact: bool = False) -> str:
    """Formats a memory size for display, such as `64 MiB`.

    >>> format_bytes(64 << 20), format_bytes(1536)
    ('64 MiB', '1.5 KiB')
    """
    return _format(n, tuple(_BYTES.items()), exact=exact)


def format_duration(ns: int, *, exact: bool = False) -> str:
    """Formats a duration for display, switching to minutes at 600 s.

    >>> format_duration(75 * 10**9), format_duration(250_000)
    ('75 s', '250 µs')
    """
    steps = [("ns", 1), ("µs", 10**3), ("ms", 10**6), ("s", 10**9)]
    if not exact and abs(ns) >= 600 * 10**9:
        steps.append(("min", 60 * 10**9))
    if not exact and abs(ns) >= 36_000 * 10**9:
        steps.append(("h", 3600 * 10**9))
    return _format(ns, tuple(steps), exact=exact)


def format_cost(microusd: int, *, exact: bool = False) -> str:
    """Formats a signed cost for display, always in dollars.

    >>> format_cost(500_000), format_cost(1_234_567), format_cost(12_345), format_cost(7)
    ('0.50 USD', '1.23 USD', '0.0123 USD', '0.000007 USD')
    """
    size = abs(microusd)
    # Three significant digits, and at least two decimal places.
    places = 6 if exact else min(6, max(2, 9 - len(str(size))))
    unit = 10 ** (6 - places)
    scaled = (size * 2 + unit) // (2 * unit)  # rounded half up
    whole, rest = divmod(scaled, 10**places)
    fraction = f"{rest:0{places}d}".rstrip("0").ljust(2, "0")
    return f"{'-' if microusd < 0 and scaled else ''}{whole}.{fraction} USD"


def _parse(text: object, *, kind: str, what: str, value_max: int) -> int:
    units, base, example = _KINDS[kind]
    if isinstance(text, (int, float, Decimal)) and not isinstance(text, bool):
        raise ConfigError(
            f"{what}: {text} has no unit", code="MX1005", hint=f'write "{text} {base}"'
        )
    if not isinstance(text, str):
        raise ConfigError(
            f"{what}: expected a string with a unit, got {type(text).__name__}",
            code="MX1004",
            hint=f'write it as "{example}"',
        )
    plain = _normalize(text) if len(text) <= _TEXT_LENGTH_MAX else ""
    match = _QUANTITY.fullmatch(plain)
    if match is None:
        separated = _COMMAS.fullmatch(plain)
        raise ConfigError(
            f"{what}: invalid {kind} {_quote(text)}",
            code="MX1005",
            hint=f'write a number and a unit, such as "{example}"'
            if separated is None
            else _separators_hint(separated["number"], separated["unit"] or base),
        )
    number, unit = match["number"], match["unit"]
    if (canonical := _resolve_alias(unit)) in units:
        unit = canonical
    if not unit:
        raise ConfigError(
            f"{what}: {_quote(text)} has no unit", code="MX1005", hint=f'write "{number} {base}"'
        )
    if unit not in units:
        raise ConfigError(
            f"{what}: invalid {kind} {_quote(text)}: unexpected unit {unit!r}",
            code="MX1005",
            hint=_unit_hint(unit, kind=kind, number=number),
        )
    # Scale with integers: the product may have 64 + 15 digits, and `Decimal` rounds at 28.
    value = Decimal(number.replace(" ", ""))
    if value < 0:
        raise ConfigError(
            f"{what}: must not be negative: {_quote(text)}",
            code="MX1006",
            hint=f'use a value such as "{example}"',
        )
    numerator, denominator = value.as_integer_ratio()
    scaled, rest = divmod(numerator * units[unit], denominator)
    smallest = next(iter(units))
    if scaled > value_max:
        raise _range_error(text, kind, what, value_max)
    if rest:
        raise ConfigError(
            f"{what}: {_quote(text)} is not a multiple of 1 {smallest}",
            code="MX1006",
            hint=f"round the {kind} to a whole number of {smallest}",
        )
    assert 0 <= scaled <= value_max
    return scaled


def _range_error(text: str, kind: str, what: str, value_max: int) -> ConfigError:
    return ConfigError(
        f"{what}: {_quote(text)} exceeds the maximum {kind} of {_format_by_kind(value_max, kind)}",
        code="MX1006",
        hint="check the unit",
    )


def _normalize(text: str) -> str:
    """Normalizes whitespace and replaces both micro signs with `u`."""
    return " ".join(text.split()).replace("\u00b5", "u").replace("\u03bc", "u")


def _span_parts(text: str) -> list[str]:
    """Splits a compound duration such as `1h30m`; returns [] for any other text."""
    plain = _normalize(text) if len(text) <= _TEXT_LENGTH_MAX else ""
    if _SPAN.fullmatch(plain) is None:
        return []
    parts = [(number, _resolve_alias(unit)) for number, unit in _SPAN_PART.findall(plain)]
    sizes = [_DURATION.get(unit, 0) for _, unit in parts]
    is_descending = all(size > after > 0 for size, after in pairwise(sizes))
    return [f"{number} {unit}" for number, unit in parts] if is_descending else []


def _resolve_alias(unit: str) -> str:
    """Resolves a unit alias. Only single-letter aliases are case-sensitive."""
    return _UNIT_ALIASES.get(unit.lower() if len(unit) > 1 else unit, unit)


def _separators_hint(number: str, unit: str) -> str:
    """Suggests how to rewrite a number that has unsupported separators."""
    whole = re.sub(r"[^\d+-]", "", number)
    head, mark, tail = re.sub(r"[_' ]", "", number).rpartition("," if "," in number else ".")
    if "." in tail:  # 1,234.5
        return f'write "{number.replace(",", "").replace(" ", "")} {unit}"'
    if mark and mark not in head:  # 1,5 and 1.234,5
        written = f"{re.sub(r'[^0-9+-]', '', head)}.{tail}"
        if len(tail) != 3 or "." in head:
            return f'write "{written} {unit}"'
        return f'write "{written} {unit}" or "{whole} {unit}": the comma is ambiguous'
    return f'write "{whole} {unit}"'


def _unit_hint(unit: str, *, kind: str, number: str) -> str:
    units, base, example = _KINDS[kind]
    for other, (other_units, _, _) in _KINDS.items():
        if unit in other_units:
            hint = f'{unit} measures {other}; write {kind} as "{example}"'
            return f"{hint}, and limit dollars with --spend-max" if other == "cost" else hint
    if kind == "memory size" and unit.upper() in {"K", "KB", "M", "MB", "G", "GB", "T", "TB"}:
        return f'write "{number} {unit[0].upper()}iB" (powers of 1024)'
    candidates = [known for known in units if known.casefold() == unit.casefold()]
    if len(candidates) > 1:
        return (
            " or ".join(f'"{number} {known}"' for known in candidates)
            + ": units are case-sensitive"
        )
    close = near_miss(unit, units)
    if close is not None:
        return f'did you mean "{number} {close}"? Units are case-sensitive'
    return f"use one of {', '.join(units)}; for example {number} {base}"


def _quote(text: str) -> str:
    return repr(text if len(text) <= _TEXT_LENGTH_MAX else text[:_TEXT_LENGTH_MAX] + "…")


def _format_by_kind(value: int, kind: str) -> str:
    if kind == "energy":
        return format_energy(value)
    if kind == "power":
        return format_power(value)
    if kind == "cost":
        return format_cost(value)
    return format_duration(value) if kind == "duration" else format_bytes(value)


def _format(value: int, steps: tuple[tuple[str, int], ...], *, exact: bool) -> str:
    """Formats `value` in the largest unit for which its magnitude is at least 1."""
    size = abs(value)
    index = max((i for i, (_, step) in enumerate(steps) if size >= step), default=0)
    unit, step = steps[index]
    if exact:
        return f"{_decimal(value, step)} {unit}"
    digits = 3
    whole_digits = len(str(size // step))
    places = max(0, digits - whole_digits)
    scaled = (size * 10**places * 2 + step) // (2 * step)  # rounded half up
    # Rounding up may reach the next unit: 999.9 mJ is 1 J, not 1000 mJ.
    if index + 1 < len(steps) and scaled * step >= steps[index + 1][1] * 10**places:
        unit, step = steps[index + 1]
        places = 2
        scaled = (size * 10**places * 2 + step) // (2 * step)
    sign = "-" if value < 0 and scaled else ""
    return f"{sign}{_decimal(scaled, 10**places)} {unit}"


def _decimal(value: int, step: int) -> str:
    """Formats value / step without trailing zeros, truncated to 40 decimal places."""
    sign = "-" if value < 0 else ""
    whole, rest = divmod(abs(value), step)
    if rest == 0:
        return f"{sign}{whole}"
    places = 0
    scale = 1
    while rest * scale % step and places < 40:
        places += 1
        scale *= 10
    fraction = f"{rest * scale // step:0{places}d}".rstrip("0")
    return f"{sign}{whole}.{fraction}"
