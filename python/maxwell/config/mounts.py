"""Parses a workload's directory mounts and standard input.

`dirs` is either a table from guest path to host path::

    dirs = { "/work" = "data", "/in" = "inputs:ro", "/t" = { host = "tools", read_only = true } }

or a list of `host:guest:options` strings::

    dirs = ["data:/work", "tools:/tools:ro"]

A command may omit the guest path to use the host path. Outside a VM, it may also mount a file.

A host path must exist. It is relative to the fleet file, the cache directory (`cache:fleet/out`) or
an installed package (`pypi:package/share`).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, cast

from maxwell.config.job_rules import requests_vm, runs_command
from maxwell.config.module_resolver import resolve_file, resolve_folder
from maxwell.config.schema import DirConfig
from maxwell.errors import ModuleError, choices_hint

if TYPE_CHECKING:
    from maxwell.config.table_reader import Table


def read_dirs(table: Table, base_dir: Path, *, is_command: bool = False) -> tuple[DirConfig, ...]:
    """Returns a process's directory mounts, sorted by guest path.

    Raises:
        ConfigError: MX1004 for a wrong type, MX1015 for an invalid path.
    """
    if not table.has("dirs"):
        return ()
    value = table.raw("dirs")
    if isinstance(value, Mapping):
        dirs = [
            _from_table(table, guest, entry, base_dir)
            for guest, entry in cast("Mapping[str, object]", value).items()
        ]
    else:
        dirs = [
            _from_text(table, text, base_dir, is_command=is_command) for text in table.texts("dirs")
        ]
    dirs.sort(key=lambda entry: entry.guest)
    for one, other in pairwise(dirs):
        if one.guest == other.guest:
            table.fail("dirs", f"dirs: duplicate guest path {one.guest}", code="MX1015")
    return tuple(dirs)


def read_stdin(table: Table, base_dir: Path) -> Path | bytes | None:
    """Returns a process's standard input: a file path, or bytes passed through the API.

    Raises:
        ConfigError: MX1004 for a wrong type, MX1015 for an unreadable file.
    """
    if not table.has("stdin"):
        return None
    value = table.raw("stdin")
    if isinstance(value, bytes):
        return value
    name = table.text("stdin", default="")
    if not isinstance(value, str):
        return None  # the type error is already recorded
    try:
        path = resolve_file(name, base_dir)
        with path.open("rb"):
            return path.absolute()
    except ModuleError as error:
        table.fail("stdin", f"stdin: {error.message}", code="MX1015", hint=error.hint)
    except OSError as error:
        hint = "make the file readable by the user that runs the fleet"
        table.fail("stdin", f"stdin: failed to read file: {error}", code="MX1015", hint=hint)


def _from_table(table: Table, guest: str, entry: object, base_dir: Path) -> DirConfig:
    if isinstance(entry, str):
        host, read_only = _split_mode(entry)
        return _make_mount(table, host, guest, read_only=read_only, base_dir=base_dir)
    if not isinstance(entry, Mapping):
        table.fail(
            "dirs",
            f"dirs: expected a path for {guest!r}, got {type(entry).__name__}",
            code="MX1004",
            hint='map guest paths to host paths, such as dirs = { "/work" = "data" }',
        )
    fields = cast("Mapping[str, object]", entry)
    for key in fields:
        if key not in ("host", "read_only"):
            table.fail(
                "dirs",
                f"dirs: {guest}: unknown key {key!r}",
                code="MX1001",
                hint=choices_hint(key, ("host", "read_only")),
            )
    host, read_only = fields.get("host"), fields.get("read_only", False)
    if not isinstance(host, str) or not isinstance(read_only, bool):
        table.fail(
            "dirs",
            f"dirs: {guest}: host must be a string and read_only must be a boolean",
            code="MX1004",
            hint='use a table such as { host = "data", read_only = true }',
        )
    return _make_mount(table, host, guest, read_only=read_only, base_dir=base_dir)


def _from_text(table: Table, text: str, base_dir: Path, *, is_command: bool) -> DirConfig:
    spec, read_only = _split_mode(text)
    host, colon, guest = spec.rpartition(":")
    if not colon and is_command:
        host, guest = spec, os.path.abspath(base_dir / os.path.expanduser(spec))
    elif not colon:
        table.fail(
            "dirs",
            f"dirs: missing guest path in {text!r}",
            code="MX1015",
            hint='write "host:guest" or "host:guest:ro", such as "data:/work:ro"',
        )
    return _make_mount(table, host, guest, read_only=read_only, base_dir=base_dir)


def _split_mode(text: str) -> tuple[str, bool]:
    """Strips a `:ro` or `:rw` suffix; returns the rest and the read-only flag."""
    head, colon, mode = text.rpartition(":")
    return (head, mode == "ro") if colon and mode in ("ro", "rw") else (text, False)


def _make_mount(
    table: Table, host: str, guest: str, *, read_only: bool, base_dir: Path
) -> DirConfig:
    path = PurePosixPath(guest)
    if not path.is_absolute() or ".." in path.parts or not guest.isprintable():
        table.fail(
            "dirs",
            f"dirs: invalid guest path {guest!r}",
            code="MX1015",
            hint='use an absolute path without ".."; list entries have the form host:guest',
        )
    if not host or "\0" in host:
        table.fail("dirs", f"dirs: missing or invalid host path for {guest!r}", code="MX1015")
    file = base_dir / os.path.expanduser(host)
    if runs_command(table.data) and not requests_vm(table.data) and os.path.isfile(file):
        return DirConfig(guest=str(path), host=Path(os.path.normpath(file)), read_only=read_only)
    try:
        directory = resolve_folder(host, base_dir)
    except ModuleError as error:
        table.fail("dirs", f"dirs: {error.message}", code="MX1015", hint=error.hint)
    return DirConfig(guest=str(path), host=directory, read_only=read_only)
