"""Tells what a task has changed in the libraries, as it may do to prepare an import."""

from __future__ import annotations

import operator
import sys
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

from .known_libraries import HARMLESS_FINDERS, is_among
from .libraries import attributes_of, file_of, is_library_path, package_of

if TYPE_CHECKING:
    from collections.abc import Iterable

IMPORT_HOOKS: Final = "sys.meta_path"
_PER_TASK: Final = frozenset({"sys.argv", "sys.orig_argv", "sys.path", "tempfile.tempdir"})
_ITEMS_MAX: Final = 1_000
"""Larger containers hold data instead of settings."""
_WITHOUT_SETTINGS: Final = (FunctionType, ModuleType, str, int, tuple)


class ModuleSnapshot:
    """The attributes of library modules, and the contents of those near the top of a package."""

    def __init__(self) -> None:
        self._attributes: dict[str, dict[str, object]] = {}
        self._contents: dict[str, tuple[object, tuple[object, ...]]] = {}
        self._finders: list[object] = []

    def update(self, *, with_contents: bool) -> None:
        self._finders = list(sys.meta_path)
        for name, module in sys.modules.copy().items():
            if name in sys.builtin_module_names or is_library_path(file_of(module)):
                self._attributes[name] = dict(attributes_of(module))
                if with_contents and name.count(".") < 2:
                    self._update_contents(name)

    def _update_contents(self, name: str) -> None:
        is_standard = package_of(name) in sys.stdlib_module_names
        for key, value in self._attributes[name].items():
            kind = type(value)
            if kind in _WITHOUT_SETTINGS or str(key).startswith("__"):
                continue
            if issubclass(kind, type):
                home = attributes_of(value).get("__module__")
                is_watched = home == name
            else:  # The standard library's registries and caches change all the time.
                is_watched = not is_standard and kind.__module__ not in ("logging", "typing")
            if is_watched:
                self._contents[f"{name}.{key}"] = value, _contents_of(value)
            else:
                self._contents.pop(f"{name}.{key}", None)

    def clear(self) -> None:
        self._attributes.clear()
        self._contents.clear()

    def replaced(self) -> set[str]:
        """Returns the attributes that have another value than at the last update."""
        found: set[str] = set()
        for name, before in self._attributes.copy().items():
            now = attributes_of(sys.modules.get(name))
            if _are_same(before.values(), list(now.values())):
                continue
            for key, value in before.items():
                if now.get(key, value) is not value:
                    found.add(f"{name}.{key}")
        for finder in sys.meta_path:
            if finder not in self._finders and not is_among(finder.__module__, HARMLESS_FINDERS):
                found.add(IMPORT_HOOKS)
        return found - _PER_TASK

    def modified(self) -> set[str]:
        """Returns the classes, containers and other objects whose contents have changed."""
        found: set[str] = set()
        for name, (value, before) in self._contents.copy().items():
            now = _contents_of(value)
            # Classes gain caches by themselves.
            has_grown = len(now) != len(before) and not issubclass(type(value), type)
            if has_grown or not _are_same(before, now):
                found.add(name)
        return found


def _are_same(before: Iterable[object], now: Iterable[object]) -> bool:
    return all(map(operator.is_, before, now))


def _contents_of(value: Any) -> tuple[object, ...]:  # noqa: ANN401
    """Returns the values that an object holds, without running any of its code."""
    kind = cast("type[object]", type(value))
    if issubclass(kind, dict):
        items = dict[object, object].values(value)
    elif kind in (list, set):
        items = value
    else:
        items = attributes_of(value).values()
    return tuple(items) if len(items) <= _ITEMS_MAX else ()
