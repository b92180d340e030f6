"""Validates the addresses of the local model servers that a command pays for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.table_reader import Table
    from maxwell.util.loopback_address import LoopbackAddress

MODEL_SERVERS_MAX: Final = 16
"""Each server must be a provider's base URL, and the gateway has fewer providers than this."""


def read_model_servers(table: Table, key: str) -> tuple[str, ...]:
    """Returns a list of model servers and reports invalid entries as MX1062."""
    entries = table.texts(key)
    try:
        parse_model_servers(entries)
    except ConfigError as error:
        table.reject(key, error.message, code=error.code, hint=error.hint)
    return entries


def parse_model_servers(entries: Sequence[str]) -> list[LoopbackAddress]:
    """Parses the addresses of model servers.

    Raises:
        ConfigError: MX1062 if an entry is not a loopback address, or there are too many.
    """
    if len(entries) > MODEL_SERVERS_MAX:
        raise ConfigError(
            f"too many model servers: {len(entries)} (maximum {MODEL_SERVERS_MAX})",
            code="MX1062",
            hint="pass a list with one address for each server",
        )
    return [_parse(entry) for entry in entries]


def _parse(entry: str) -> LoopbackAddress:
    from maxwell.util.loopback_address import parse_loopback_address

    try:
        return parse_loopback_address(entry)
    except ValueError as error:
        raise ConfigError(
            f"invalid model server address {entry[:80]!r}: {error}",
            code="MX1062",
            hint="use a value such as localhost:8080; a server on another machine needs a tariff",
        ) from None
