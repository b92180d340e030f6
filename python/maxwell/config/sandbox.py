"""Parses a confined command's network allowlist and its command-line sandbox options."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.mounts import read_dirs
from maxwell.config.table_reader import Source, Table

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.config.schema import DirConfig

ALLOW_HOSTS_MAX: Final = 128
"""Each entry may need a listening socket, and one message can pass at most 253 descriptors."""


def read_allow_hosts(table: Table, key: str = "allow_hosts") -> tuple[str, ...]:
    """Returns a list of allowed hosts and reports invalid entries as MX1006."""
    if not table.has(key):
        return ()
    from maxwell.util.host_port import parse_allowlist

    entries = table.texts(key)
    if len(entries) > ALLOW_HOSTS_MAX:
        message = f"{key}: too many entries (maximum {ALLOW_HOSTS_MAX})"
        table.report_error(key, message, code="MX1006")
    for entry in entries[:ALLOW_HOSTS_MAX]:
        try:
            parse_allowlist([entry])
        except ValueError as error:
            table.report_error(
                key,
                f"{key}: invalid host {entry[:80]!r}: {error}",
                code="MX1006",
                hint="use a value such as pypi.org, 10.0.0.5:8080 or localhost:5432",
            )
    return entries


def parse_sandbox_options(
    dirs: Sequence[str] | Mapping[str, str], allow_hosts: Sequence[str]
) -> tuple[tuple[DirConfig, ...], tuple[str, ...]]:
    """Parses the mounted directories and allowed hosts of a standalone command.

    Applies the same validation rules as for a fleet file.

    Raises:
        ConfigError: a value is invalid.
    """
    options: dict[str, object] = {"dirs": dirs, "allow_hosts": allow_hosts}
    data = {key: value for key, value in options.items() if value}
    table = Table(data, source=Source("command line"), path="", known=tuple(options))
    return read_dirs(table, Path.cwd(), is_command=True), read_allow_hosts(table)
