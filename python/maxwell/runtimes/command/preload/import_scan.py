"""Guesses from a program's source whether a fork would spare it any imports.

A wrong guess costs only time.
"""

from __future__ import annotations

import os
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Literal

from maxwell.runtimes.command.preload.interpreter.libraries import file_version

if TYPE_CHECKING:
    from maxwell.runtimes.command.preload.command import PythonCommand

Weight = Literal["none", "light", "heavy"]

_FREE: Final = frozenset(
    {"__future__", "atexit", "builtins", "errno", "fcntl", "gc", "io", "itertools", "math", "os",
     "resource", "select", "stat", "sys", "time"}
)  # fmt: skip
"""Modules that are native, or that the interpreter loads anyway."""
_LIGHT: Final = _FREE | {
    "collections", "contextlib", "csv", "datetime", "functools", "hashlib", "json", "operator",
    "pathlib", "random", "re", "signal", "socket", "string", "subprocess", "threading", "typing",
}  # fmt: skip
"""Modules that take a few milliseconds to import."""
_STATEMENT: Final = re.compile(
    r"(?:^|[;:])[ \t]*+(?:from[ \t]++([\w.]++)[ \t]++import\b|import[ \t]++([\w., \t]++))",
    re.MULTILINE,
)
_DYNAMIC: Final = re.compile(r"\b(?:__import__|exec)\(")
_SOURCE_BYTES_MAX: Final = 64 << 10
_FILES_MAX: Final = 8
"""With the size above, this bounds a scan to milliseconds. A larger program counts as heavy."""
_UNKNOWN: Final = frozenset({""})


def import_weight(command: PythonCommand, cwd: str) -> Weight:
    """Returns how much a program imports, with those of its own modules that lie beside it."""
    if command.kind == "script":
        path = os.path.join(cwd, command.target)
        directory, names = os.path.dirname(path), _imports_of_file(path, file_version(path))
    elif command.kind == "module":
        directory, names = cwd, frozenset({command.target})
    else:
        directory, names = cwd, imported_names(command.target)
    scanned: set[str] = set()
    while unscanned := names - _LIGHT - scanned:
        if len(scanned) == _FILES_MAX:
            return "heavy"
        scanned.add(name := min(unscanned))
        path = os.path.join(directory, f"{name}.py")
        if not (name and os.path.isfile(path)):
            return "heavy"
        names |= _imports_of_file(path, file_version(path))
    return "none" if names - scanned <= _FREE else "light"


def imported_names(source: str) -> frozenset[str]:
    """Returns the top-level names in import statements, and "" for any that are not written out.

    >>> sorted(imported_names("import os.path, sys as system; from openai.types import Model"))
    ['openai', 'os', 'sys']
    """
    if len(source) > _SOURCE_BYTES_MAX or _DYNAMIC.search(source):
        return _UNKNOWN
    modules = (
        module.strip()
        for package, listed in _STATEMENT.findall(source)
        for module in (package or listed).split(",")
    )
    return frozenset(re.split(r"[.\s]", module)[0] for module in modules)


@lru_cache(maxsize=256)
def _imports_of_file(path: str, _version: object) -> frozenset[str]:
    try:
        if not os.path.isfile(path):
            return frozenset()
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return imported_names(file.read(_SOURCE_BYTES_MAX + 1).decode("latin-1"))
    except OSError:
        return frozenset()
