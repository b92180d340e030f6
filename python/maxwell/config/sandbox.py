"""Parses a confined command's network allowlist."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table

ALLOW_HOSTS_MAX: Final = 128
"""Each entry may need a listening socket, and one message can pass at most 253 descriptors."""


def read_allow_hosts(table: Table, key: str) -> tuple[str, ...]:
    """Returns a list of allowed hosts and reports invalid entries as MX1006."""
    if not table.has(key):
        return ()
    from maxwell.util.host_port import parse_allowlist

    entries = table.texts(key)
    if len(entries) > ALLOW_HOSTS_MAX:
        table.reject(key, f"too many entries (maximum {ALLOW_HOSTS_MAX})")
    for entry in entries[:ALLOW_HOSTS_MAX]:
        try:
            parse_allowlist([entry])
        except ValueError as error:
            table.reject(
                key,
                f"invalid host {entry[:80]!r}: {error}",
                hint="use a value such as pypi.org, '*.org', 10.0.0.5:8080 or localhost:5432",
            )
    return entries
