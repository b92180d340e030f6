"""Finds the settings, such as a model, that a program loads from a `.env` file by itself.

Secrets are not settings: they may change while the program stays the same.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.batch.submission import without_secrets
from maxwell.config.env_file import find_assignments
from maxwell.gateway.engine.bypass.bypass_detection import detect_encoding, read_regular_file
from maxwell.runtimes.command.confine.env_secret_masking import SCAN_BYTES_MAX
from maxwell.runtimes.command.own_files.named_paths import NamedPaths

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.records.function_command import FunctionSources

_PYTHON_LOADERS: Final = frozenset(
    {"decouple", "dotenv", "environs", "litellm", "pydantic_settings"}
)
_JAVASCRIPT_LOADERS: Final = frozenset({"dotenv", "dotenv/config"})


def loads_settings(paths: NamedPaths) -> bool:
    return bool(paths.modules & _PYTHON_LOADERS or paths.read & _JAVASCRIPT_LOADERS)


def paths_of_function(sources: FunctionSources) -> NamedPaths:
    paths = NamedPaths()
    paths.modules.update(sources.libraries)
    paths.read.update(sources.strings)
    return paths


def settings_in(path: Path) -> dict[str, str]:
    """Returns none if the file cannot be read."""
    with suppress(OSError):
        data = read_regular_file(path, SCAN_BYTES_MAX) or b""
        return without_secrets(dict(_variables(data.decode(detect_encoding(data), "replace"))))
    return {}


def _variables(text: str) -> Iterator[tuple[str, str]]:
    """Leaves out what only looks like an assignment: a line inside a value, or padded base64."""
    value_end = 0
    for line in find_assignments(text):
        if line.value.strip("=") and not line.is_comment and line.span[0] > value_end:
            yield line.name, line.value
            if "\n" in line.value:
                value_end = line.span[1]
