"""Shows, replaces and removes the stored price list of this process's user.

A published list is checked one entry at a time, so that a faulty one takes little memory.
Given the whole list, `genai-prices` would describe every fault in it, with a kilobyte for each.
"""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell.errors import ConfigError
from maxwell.gateway.shared.price_list.checks import check_list
from maxwell.gateway.shared.price_list.contents import package_version, parse_list, parse_providers
from maxwell.gateway.shared.price_list.selection import select_list
from maxwell.gateway.shared.price_list.status import PriceChanges, PriceListStatus
from maxwell.gateway.shared.price_list.storage import (
    CHECK_INTERVAL_S,
    LIST_BYTES_MAX,
    StoredList,
    list_path,
    write_list,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from maxwell.gateway.shared.price_list.contents import PriceList
    from maxwell.gateway.shared.price_list.selection import Selection

_REASON_LENGTH_MAX: Final = 300
_VALUES_MAX: Final = 1_000_000
"""A list of the largest size has about 800,000."""
_ENTRY_BYTES_MAX: Final = 64 << 10
"""For a model, or a provider without its models: eight times the largest in December 2026."""
_ENTRIES_MAX: Final = 100_000


def current_status() -> PriceListStatus:
    """Describes the list that a new gateway worker would use."""
    return _status(select_list(list_path()))


def check_published(data: bytes, *, is_fresh: bool) -> StoredList:
    """Checks a list, and returns it in the form for `store_list`.

    Args:
        is_fresh: whether it has just come from its publisher.

    Raises:
        ConfigError: MX1002 if the list is damaged.
    """
    try:
        stored = StoredList(
            providers=_providers(data),
            fetched=datetime.now(UTC).date() if is_fresh else None,
            package_version=package_version(),
        )
        check_list(parse_list(stored))
    except ValueError as error:
        raise ConfigError(
            f"the price list is unusable: {_reason(error)}",
            code="MX1002",
            hint="the old prices stay in use; download the list again, or upgrade genai-prices if "
            "the list is whole but has a newer format",
        ) from error
    return stored


def store_list(stored: StoredList) -> PriceListStatus:
    """Stores a list. Every call that starts after this returns uses it.

    Raises:
        ConfigError: MX1002 if it cannot be stored. The old one stays in use.
    """
    return _replace_list(lambda path: write_list(path, stored))


def remove_list() -> PriceListStatus:
    """Returns to the list inside `genai-prices`.

    Raises:
        ConfigError: MX1002 if the stored list cannot be removed.
    """
    return _replace_list(lambda path: path.unlink(missing_ok=True))


def _replace_list(change: Callable[[Path], None]) -> PriceListStatus:
    path = list_path()
    old = select_list(path).prices
    try:
        change(path)
    except OSError as error:
        raise ConfigError(
            f"failed to write {path}: {error.strerror}",
            code="MX1002",
            hint="the old prices stay in use; MAXWELL_DATA_DIR selects another directory",
        ) from error
    time.sleep(CHECK_INTERVAL_S)
    return _status(select_list(path), old)


def _providers(data: bytes) -> msgspec.Raw:
    """Returns the array of providers, which is all of format 2 and a part of format 3."""
    if not data.strip():
        raise ValueError("it is empty")
    if data.lstrip().startswith(b"<"):
        raise ValueError("it is a web page, such as a proxy's error or login page")
    check_value_count(data)
    try:
        parsed: object = json.loads(data)  # It also detects a byte order mark, and UTF-16.
        if isinstance(parsed, dict):
            parsed = cast("dict[str, object]", parsed).get("providers")
        text = json.dumps(parsed, separators=(",", ":"), allow_nan=False).encode()
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is cut short or is not JSON ({error})") from error
    if not isinstance(parsed, list):
        raise ValueError("it has no array of providers")
    if len(text) > LIST_BYTES_MAX:
        raise ValueError(f"it is larger than {LIST_BYTES_MAX >> 20} MiB")
    check_entries(cast("list[object]", parsed))
    return msgspec.Raw(text)


def _reason(error: ValueError) -> str:
    """Shortens a message. The parser's has a title, and then three lines for each fault."""
    text = ": ".join(line.partition(" [type=")[0].strip() for line in str(error).split("\n")[:3])
    return "".join(filter(str.isprintable, text[:_REASON_LENGTH_MAX]))


def _status(selection: Selection, replaced: PriceList | None = None) -> PriceListStatus:
    prices = selection.prices
    return PriceListStatus(
        source=prices.on_day(datetime.now(UTC).date()).source,
        models=len(prices.models()),
        path=str(list_path()) if selection.is_stored else "",
        warning=selection.warning,
        changes=None if replaced is None else _changes(replaced, prices),
    )


def _changes(old: PriceList, new: PriceList) -> PriceChanges:
    now = datetime.now(UTC)
    before, after = (
        {name: model.get_prices(now) for name, model in one.models().items()} for one in (old, new)
    )
    return PriceChanges(
        added=sorted(after.keys() - before.keys()),
        changed=sorted(name for name in after.keys() & before if after[name] != before[name]),
        removed=sorted(before.keys() - after.keys()),
    )


def check_value_count(data: bytes) -> None:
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
