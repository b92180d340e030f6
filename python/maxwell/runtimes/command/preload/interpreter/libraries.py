"""Tells installed libraries from the user's code, which includes editable installs."""

from __future__ import annotations

import os
import site
import sys
import time
from contextlib import suppress
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder
from itertools import filterfalse
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

STANDARD_LIBRARY: Final = os.path.dirname(os.__file__)
SITE_DIRECTORIES: Final = (
    *site.getsitepackages(),
    site.getusersitepackages(),
    # `uv run --with` lays an empty environment over those that have the libraries.
    *(entry for entry in sys.path if entry.endswith("/site-packages")),
)
_ROOTS: Final = tuple(
    os.path.join(path, "")
    for path in (
        STANDARD_LIBRARY,
        *SITE_DIRECTORIES,
        *(entry for entry in sys.path if entry.endswith("/lib-dynload")),
    )
)
_NAMESPACES: Final[tuple[type, ...]] = (dict, MappingProxyType)
_CHECK_TIME_DIVISOR: Final = 500
"""Checking the libraries' files takes this fraction of the time, or is done once a second."""


def is_library_path(path: str) -> bool:
    return f"{path}/".startswith(_ROOTS)


def is_users(spec: ModuleSpec | None) -> bool:
    """Returns whether a module was found, and comes from a file that is not a library's."""
    if spec is None:
        return False
    if spec.has_location and spec.origin:
        return not is_library_path(spec.origin)
    return not all(map(is_library_path, spec.submodule_search_locations or ()))


def package_of(name: str) -> str:
    return name.partition(".")[0]


def attributes_of(module: object) -> dict[str, Any]:
    """Returns a module's globals, without waking a module that loads itself on first use."""
    try:
        attributes = object.__getattribute__(module, "__dict__")
    except Exception:  # A proxy may raise or return anything.
        return {}
    return attributes if type(attributes) in _NAMESPACES else {}


def file_of(module: object) -> str:
    path = attributes_of(module).get("__file__")
    return path if isinstance(path, str) else ""


def is_native(module: object) -> bool:
    return file_of(module).endswith(tuple(EXTENSION_SUFFIXES))


def users_modules(names: frozenset[str]) -> list[str]:
    """Returns those top-level names for which `sys.path` now leads to the user's code."""
    listed: set[str] = set()
    for directory in map(str, sys.path):
        if is_library_path(directory):
            continue
        try:
            listed.update(map(package_of, os.listdir(directory or ".")))
        except FileNotFoundError:
            continue
        except OSError:  # It may be an archive.
            listed.update(names)
    candidates = sorted((listed & names).difference(sys.builtin_module_names))
    return [name for name in candidates if is_users(PathFinder.find_spec(name))]


@cache
def users_plugins(search_path: tuple[str, ...]) -> str:
    """Returns a distribution outside the libraries that has plugins among its entry points."""
    for directory in filterfalse(is_library_path, search_path):
        with suppress(OSError):
            for name in os.listdir(directory or "."):
                if name.endswith("-info") and _has_plugins(os.path.join(directory, name)):
                    return name
    return ""


def _has_plugins(distribution: str) -> bool:
    with suppress(OSError), open(f"{distribution}/entry_points.txt", "rb") as file:
        return any(line.startswith(b"[") and b"_scripts]" not in line for line in file)
    return False


def file_version(path: str) -> tuple[int, int, int] | None:
    """Returns a value that changes with a file's contents, or None if there is no such file."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


class LibraryFiles:
    """Notices that a library was installed, upgraded or edited after it was imported."""

    def __init__(self) -> None:
        self._versions: dict[str, object] = {}
        self._next_check_s = 0.0

    def add(self, modules: Iterable[object]) -> None:
        paths = [path for path in map(file_of, modules) if path.startswith(SITE_DIRECTORIES)]
        for path in (*paths, *SITE_DIRECTORIES):
            self._versions[path] = file_version(path)

    def have_changed(self) -> bool:
        if time.monotonic() < self._next_check_s:
            return False
        began_s = time.process_time()
        have_changed = any(file_version(path) != old for path, old in self._versions.items())
        cost_s = time.process_time() - began_s
        self._next_check_s = time.monotonic() + min(cost_s * _CHECK_TIME_DIVISOR, 1.0)
        return have_changed
