"""Checks a published price list one entry at a time, so that a faulty one takes little memory.

Given the whole list, `genai-prices` would describe every fault in it, with a kilobyte for each.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final, cast

from maxwell.gateway.shared.price_list.contents import parse_providers

if TYPE_CHECKING:
    from collections.abc import Iterator

_VALUES_MAX: Final = 1_000_000
"""A list of the largest size has about 800,000."""
_ENTRY_BYTES_MAX: Final = 64 << 10
"""For a model, or a provider without its models: eight times the largest in December 2026."""
_ENTRIES_MAX: Final = 100_000


def check_value_count(data: bytes) -> None:
    """Raises `ValueError` if JSON has too many values to decode."""
    if sum(map(data.count, (b",", b"[", b"{"))) > _VALUES_MAX:
        raise ValueError(f"it has more than {_VALUES_MAX:,} values")


def check_entries(providers: list[object]) -> None:
    """Raises `ValueError` for the first provider or model that is too large or malformed."""
    for count, (place, entry) in enumerate(_entries(providers), start=1):
        if count > _ENTRIES_MAX:
            raise ValueError(f"it has more than {_ENTRIES_MAX:,} providers and models")
        if len(json.dumps(entry)) > _ENTRY_BYTES_MAX:
            raise ValueError(f"{place} is larger than {_ENTRY_BYTES_MAX >> 10} KiB")
    for place, entry in _entries(providers):
        try:
            parse_providers([entry])
        except ValueError as error:
            raise ValueError(f"{place}: {error}") from error


def _entries(providers: list[object]) -> Iterator[tuple[str, object]]:
    """Yields each provider without its models, and each model in a provider of its own."""
    for number, provider in enumerate(providers, start=1):
        match provider:
            case {"models": list()}:
                fields = cast("dict[str, list[object]]", provider)
            case _:
                yield f"provider {number}", provider
                continue
        yield f"provider {number}", {**fields, "models": []}
        for index, model in enumerate(fields["models"], start=1):
            alone = {"id": "", "name": "", "api_pattern": "", "models": [model]}
            yield f"model {index} of provider {number}", alone
