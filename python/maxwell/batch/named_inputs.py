"""Finds the *inputs* of an agent or a judge: the prompts and settings files that it spells out.

A name does not show whether a program reads a file or writes it. This leaves out what looks like
output, and the node stops counting any other file that the jobs turn out to write.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import islice, product
from pathlib import PurePath
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.own_files.named_paths import is_answer_key, without_base

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from pathlib import Path

    from maxwell.runtimes.command.own_files.named_paths import NamedPaths

_SIZE_BYTES_MAX: Final = 1 << 20
_FILES_MAX: Final = 200
"""The node checks each one around every job."""
_LOOKUPS_MAX: Final = 20_000
"""They take about 50 ms."""
_SUFFIXES: Final = (
    *(".txt", ".md", ".prompt", ".j2", ".jinja", ".jinja2", ".tmpl", ".mustache"),
    *(".xml", ".yaml", ".yml", ".toml", ".json", ".ini", ".cfg"),
)
_NO_INPUT: Final = re.compile(
    r"(?<![a-z])((log|cache|out|output|result|error|failure|state|checkpoint|secret|credential"
    r"|token|report|score|metric|prediction|trace|transcript)s?|failed|history|progress|te?mp"
    r"|answer|solution|summary|stats|usage|last|bad|seen|debug)(?![a-z])",
    re.IGNORECASE,
)
"""Files that change by themselves, and secrets, which may change while a program stays the same."""
_PROMPT_TOPIC: Final = re.compile(
    r"(^|/)(prompts/[^/]+|(answer|solution|summary|report|score|output)[_-]prompt\.\w+)$"
)
"""In these names, such a word says what a prompt asks for."""
_CERTAIN_PROMPT: Final = re.compile(
    r"(prompt|instruction|rubric|criteria|guideline)[^/]*$|/(prompts|rubrics)/[^/]+$", re.IGNORECASE
)
_LIKELY_PROMPT: Final = re.compile(
    r"((?<![a-z])system|template)[^/]*$|/templates/[^/]+$|\.(j2|jinja2?|tmpl|mustache)$",
    re.IGNORECASE,
)
"""Settings have such names too."""
_SETTINGS: Final = re.compile(
    r"(config|settings|params|parameters)[^/]*$|/(configs?|settings)/[^/]+$"
    r"|\.(ya?ml|toml|ini|cfg)$",
    re.IGNORECASE,
)


def named_inputs(paths: NamedPaths, homes: Collection[Path]) -> list[str]:
    """Returns the absolute paths of small files in `homes`, or in a named directory of one."""
    written = {*map(os.path.basename, paths.written)}
    names = sorted(
        without_base(name)
        for name in paths.read
        if (name.endswith(_SUFFIXES) or is_answer_key(name))
        and os.path.basename(name) not in written
    )
    if not names:
        return []
    pairs = islice(product(input_directories(paths, homes), names), _LOOKUPS_MAX)
    inputs = (os.path.join(*pair) for pair in pairs if may_be_input(*pair))
    candidates = dict.fromkeys(map(os.path.normpath, inputs))
    return [*islice((one for one in candidates if input_size_bytes(one) is not None), _FILES_MAX)]


def input_directories(paths: NamedPaths, homes: Collection[Path]) -> list[str]:
    """Returns the directories from which a program's relative paths may start."""
    named = filter(may_hold_inputs, named_directories(paths, homes))
    return [*sorted(map(str, homes)), *map(str, named)]


def named_directories(paths: NamedPaths, homes: Iterable[Path]) -> list[Path]:
    """Code often joins the parts of a path, as in `HERE / "prompts" / "system.md"`."""
    names = {word.removeprefix("./").strip("/") for word in paths.read}
    found: list[Path] = []
    for home in homes:
        with suppress(OSError):
            found += (home / name for name in names.intersection(os.listdir(home)))
    return sorted(filter(os.path.isdir, found))


def may_hold_inputs(directory: Path) -> bool:
    return may_be_input(str(directory.parent), f"{directory.name}/*")


def may_be_input(directory: str, name: str) -> bool:
    """Returns False for a path that is named like an output or a secret."""
    if not _NO_INPUT.search("/".join(name.split("/")[-2:])):
        return True
    path = f"{os.path.basename(directory)}/{name}"
    return _PROMPT_TOPIC.search(path) is not None or is_answer_key(path)


def input_size_bytes(path: str) -> int | None:
    """Returns None unless a path is a file that is small enough to track."""
    with suppress(OSError):
        is_file = path.isprintable() and os.path.isfile(path)
        if is_file and (size_bytes := os.path.getsize(path)) <= _SIZE_BYTES_MAX:
            return size_bytes
    return None


def is_prompt(path: str) -> bool:
    """Returns whether an input's name says that it is a prompt or a rubric."""
    return bool(_CERTAIN_PROMPT.search(path) or _LIKELY_PROMPT.search(path))


def is_settings(path: str) -> bool:
    """Returns whether an input's name says that it holds settings."""
    return _SETTINGS.search(path) is not None


def is_public_prompt(path: str) -> bool:
    """Excludes settings such as `system_config.yaml`, whose digest may reveal a short secret."""
    if _CERTAIN_PROMPT.search(path):  # `config/rubric.yaml` holds no settings.
        return not is_settings(PurePath(path).stem)
    return is_prompt(path) and not is_settings(path)
