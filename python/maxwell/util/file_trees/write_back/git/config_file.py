"""Reads git's configuration syntax, and disables the settings that a job wrote."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from maxwell.util.user_file_io import read_file

CONFIG_BYTES_MAX: Final = 1 << 20
HEADER: Final = (
    b"# Maxwell has commented out what a job wrote here. Review it before enabling it.\n"
)
_FORMATS: Final = {"objectformat": "sha256", "refstorage": "reftable"}
"""The extensions without which git cannot read the history."""
_INITIAL_KEYS: Final = frozenset({
    "core.repositoryformatversion", "core.filemode", "core.bare", "core.logallrefupdates",
    *(f"extensions.{key}" for key in _FORMATS),
})  # fmt: skip
_SYNTAX: Final = r"""(?xs)
    [#;][^\n]*+
  | \[(?P<section>[\w.-]++)(?P<subsection>[ \t]++"(?>[^"\\\n]|\\.)*+"?)?
  | (?P<key>[\w-]++)[ \t]*+(?:=(?P<value>(?>[^"\\\n#;]|\\.|"(?>[^"\\\n]|\\.)*+"?)*+))?
"""
"""Matches a comment, a header such as `[remote "origin"`, or a key with an optional `= value`."""
_ESCAPES: Final = {"\n": "", "n": "\n", "t": "\t", "b": "\b"}


def read_small_file(path: str) -> bytes:
    """Returns the content of a configuration file, or nothing if it is unreadable."""
    try:
        return read_file(Path(path), CONFIG_BYTES_MAX)
    except OSError, ValueError:
        return b""


def parse_config(data: bytes) -> list[tuple[str, str]]:
    """Returns the settings in order, with lower-case keys and `*` for any subsection.

    >>> parse_config(b'[includeIf "gitdir:/"] path = "a b" ; comment')
    [('includeif.*.path', 'a b')]
    """
    section, settings = "", list[tuple[str, str]]()
    for token in re.finditer(_SYNTAX, os.fsdecode(data).replace("\r\n", "\n")) if data else ():
        if token["section"]:
            section = token["section"] + (".*" if token["subsection"] else "")
        elif token["key"]:
            value = re.sub(r'(?s)\\(.)|"', _unescape, (token["value"] or "").strip(" \t\r"))
            settings.append((f"{section[:64]}.{token['key']}".lower(), value))
    return settings


def _unescape(match: re.Match[str]) -> str:
    return _ESCAPES.get(match[1], match[1] or "")


def uses_sha256(config: bytes) -> bool:
    """Returns whether a repository names its objects by SHA-256."""
    return dict(parse_config(config)).get("extensions.objectformat") == "sha256"


def has_custom_settings(config: bytes) -> bool:
    """Returns whether a configuration has more than `git init` writes."""
    return not _INITIAL_KEYS.issuperset(dict(parse_config(config)))


def disable_config(config: bytes) -> bytes:
    """Returns a fixed configuration for the same storage format, with the original as comments."""
    settings = dict(parse_config(config))
    formats = [
        f"\t{k} = {v}\n" for k, v in _FORMATS.items() if settings.get(f"extensions.{k}") == v
    ]
    text = f"[core]\n\trepositoryformatversion = {int(bool(formats))}\n\tbare = false\n"
    if formats:
        text += "[extensions]\n" + "".join(formats)
    active = HEADER + text.encode()
    return active + comment_out(config.removeprefix(active))


def comment_out(data: bytes) -> bytes:
    """Turns every line into a comment. Repeating this changes nothing."""
    lines = data.replace(b"\0", b"").splitlines()
    return b"".join((b"%b\n" if line.startswith(b"#") else b"# %b\n") % line for line in lines)
