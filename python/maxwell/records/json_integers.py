"""JSON encoding of integers: quantities with a unit are strings, and counts are numbers.

JSON parsers that use doubles round integers above 2**53, which is about 9 GJ in microjoules or 104
days in nanoseconds. The key selects the encoding, so each key always has the same type.
Add each new unit to `UNIT_WORDS`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, cast

UNIT_WORDS: Final = frozenset(
    {
        "bits",
        "byte",
        "bytes",
        "credits",
        "fuel",
        "microusd",
        "mw",
        "ns",
        "picoseconds",
        "pj",
        "ppm",
        "seed",
        "uj",
        "unpaid",
    }
)
"""Integers are encoded as decimal strings if their key contains one of these words."""

type JsonValue = bool | int | float | str | list[JsonValue] | dict[str, JsonValue] | None

_UNCHANGED: Final = (str, bool, float)


@lru_cache(maxsize=1_024)
def is_decimal_key(key: str) -> bool:
    """Returns whether integers under `key` are written as decimal strings.

    >>> is_decimal_key("energy_uj"), is_decimal_key("memory_bytes_max"), is_decimal_key("slices")
    (True, True, False)
    """
    return not UNIT_WORDS.isdisjoint(key.split("_"))


def to_json(value: object, *, decimal: bool = False) -> JsonValue:
    """Converts plain Python data into JSON data.

    Args:
        value: None, bool, int, float, str, or lists, tuples and mappings of these.
        decimal: encode all nested integers as decimal strings. If False, each mapping key selects
            the encoding of its value.

    Raises:
        TypeError: `value` contains an unsupported type, which indicates a bug.
    """
    if value is None or isinstance(value, _UNCHANGED):
        return value
    if isinstance(value, int):
        return str(value) if decimal else value
    if isinstance(value, Mapping):
        items = cast("Mapping[object, object]", value)
        return {
            str(key): to_json(item, decimal=decimal or is_decimal_key(str(key)))
            for key, item in items.items()
        }
    if isinstance(value, list | tuple):
        sequence = cast("Sequence[object]", value)
        return [to_json(item, decimal=decimal) for item in sequence]
    raise TypeError(f"BUG: cannot encode {type(value).__name__} as JSON; please report")
