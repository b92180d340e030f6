"""Finds the *inputs* of an agent or a judge: the prompts and settings files that it spells out.

A name does not show whether a program reads a file or writes it. This leaves out what looks like
output, and the node stops counting any other file that the jobs turn out to write.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import islice, product
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator
    from pathlib import Path

    from maxwell.runtimes.command.own_files.named_paths import NamedPaths

_SIZE_BYTES_MAX: Final = 1 << 20
_FILES_MAX: Final = 200
"""The node checks each one around every job."""
_LOOKUPS_MAX: Final = 20_000
"""They take about 50 ms."""
_SUFFIXES: Final = (
    ".txt", ".md", ".prompt", ".j2", ".jinja", ".jinja2", ".tmpl", ".mustache", ".xml",
    ".yaml", ".yml", ".toml", ".json", ".ini", ".cfg",
)  # fmt: skip
_NO_INPUT: Final = re.compile(
    r"(?<![a-z])((log|cache|out|output|result|error|failure|state|checkpoint|secret|credential"
    r"|token)s?|failed|history|progress|te?mp|answer|solution)(?![a-z])",
    re.IGNORECASE,
)
"""Files that change by themselves, and secrets, which may change while a program stays the same."""
_PROMPT: Final = re.compile(
    r"(prompt|instruction|system|template)[^/]*$|/(prompts|templates)/[^/]+$|\.(j2|jinja2?)$",
    re.IGNORECASE,
)


def named_inputs(paths: NamedPaths, homes: Collection[Path]) -> list[str]:
    """Returns the absolute paths of small files in `homes`, or in a named directory of one."""
    written = {*map(os.path.basename, paths.written)}
    names = sorted(
        name
        for name in paths.read
        if name.endswith(_SUFFIXES) and os.path.basename(name) not in written
        if not _NO_INPUT.search("/".join(name.split("/")[-2:]))
    )
    if not names:
        return []
    directories = [*sorted(map(str, homes)), *sorted(_named_directories(paths.read, homes))]
    pairs = islice(product(directories, names), _LOOKUPS_MAX)
    candidates = dict.fromkeys(os.path.normpath(os.path.join(*pair)) for pair in pairs)
    return [*islice(filter(_is_small_file, candidates), _FILES_MAX)]


def is_prompt(path: str) -> bool:
    """Returns whether an input's name says that it is a prompt."""
    return _PROMPT.search(path) is not None


def _named_directories(words: Iterable[str], homes: Iterable[Path]) -> Iterator[str]:
    """Code often joins the parts of a path, as in `HERE / "prompts" / "system.md"`."""
    names = {word.removeprefix("./").strip("/") for word in words}
    for home in homes:
        with suppress(OSError):
            for name in names.intersection(os.listdir(home)):
                if not _NO_INPUT.search(name) and os.path.isdir(home / name):
                    yield str(home / name)


def _is_small_file(path: str) -> bool:
    with suppress(OSError):
        is_file = path.isprintable() and os.path.isfile(path)
        return is_file and os.path.getsize(path) <= _SIZE_BYTES_MAX
    return False
