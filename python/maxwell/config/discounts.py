"""Parses `discount`, which names the ways in which the gateway may make model calls cheaper."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config.table_reader import Table

DISCOUNTS: Final = ("cache", "flex")


def parse_discounts(texts: str | Iterable[str]) -> tuple[str, ...]:
    """Returns the named discounts in a fixed order, or raises `ConfigError` (MX1006).

    >>> parse_discounts(["flex, cache", "flex"])
    ('cache', 'flex')
    """
    lists = [texts] if isinstance(texts, str) else texts
    names = [name.strip() for text in lists for name in text.split(",")]
    for name in names:
        if name not in DISCOUNTS:
            raise ConfigError(
                f"discount: expected cache, flex or cache,flex, found {name[:80]!r}", code="MX1006"
            )
    return tuple(name for name in DISCOUNTS if name in names)


def read_discounts(table: Table, key: str) -> tuple[str, ...]:
    """Reads a string or a list of strings."""
    value = table.raw(key)
    texts = value if isinstance(value, str) else table.texts(key)
    try:
        return parse_discounts(texts)
    except ConfigError as error:
        table.report_error(key, error.message, code=error.code)
        return ()
