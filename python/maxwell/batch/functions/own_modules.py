"""Finds the source of the user's own modules that a function needs, without importing any.

A pickle only names a module. With the source beside it, the function's digest covers that code, a
resumed run uses the same code, and a sandboxed job can neither miss it nor alter its judge's.
"""

from __future__ import annotations

import dis
import os
import sys
import tokenize
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name, spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_NEVER_SAVED: Final = frozenset({"__main__", "cloudpickle", "maxwell", *sys.builtin_module_names})
_LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages", "lib-dynload"})


class SavedModule(msgspec.Struct, frozen=True):
    """A module's source. A namespace package has no `path`, and only a package `directories`."""

    path: str
    source: str
    directories: list[str] | None


def own_modules(names: Iterable[str]) -> tuple[dict[str, SavedModule], set[str]]:
    """Follows `names` through the user's imports. Returns those modules, and the libraries."""
    saved: dict[str, SavedModule] = {}
    specs: dict[str, ModuleSpec | None] = {}
    pending = list(names)
    while pending:
        name = pending.pop()
        parent = name.rpartition(".")[0]
        if name in specs:
            continue
        if parent and parent not in specs:
            pending += [name, parent]
            continue
        specs[name] = spec = _own_spec(name, specs.get(parent))
        if spec is not None and (module := _saved(spec)) is not None:
            saved[name] = module
            pending += _source_imports(name, module)
    others = {name for name in specs.keys() - saved if name.partition(".")[0] not in _NEVER_SAVED}
    return dict(sorted(saved.items())), others


def imported_names(code: CodeType, package: str | None) -> Iterator[str]:
    """Yields the modules that code may import, also within its functions."""
    instructions = [one for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG"]
    for index, instruction in enumerate(instructions):
        if instruction.opname != "IMPORT_NAME":
            continue
        level, members = (one.argval for one in instructions[index - 2 : index])
        try:
            name = resolve_name("." * level + instruction.argval, package)
        except ImportError:  # It is relative, in a module without a package.
            continue
        yield name
        yield from (f"{name}.{member}" for member in members or ())
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from imported_names(constant, package)


def is_library_path(path: str) -> bool:
    """Returns whether a file or directory is part of Python, or of an installed package."""
    if not _LIBRARY_DIRECTORIES.isdisjoint(Path(path).parts):
        return True
    return any(map(Path(path).is_relative_to, _library_roots(tuple(map(str, sys.path)))))


@lru_cache(maxsize=1)
def _library_roots(search_path: tuple[str, ...]) -> list[str]:
    """Returns the standard library, and the directories that `pip install --target` has filled."""
    entries = map(os.path.abspath, search_path)
    targets = [entry for entry in entries if any(Path(entry).glob("*.dist-info/RECORD"))]
    return [os.path.dirname(os.__file__), *targets]


def _own_spec(name: str, parent: ModuleSpec | None) -> ModuleSpec | None:
    if name in _NEVER_SAVED or ("." in name and parent is None):
        return None
    try:
        if name in sys.modules:
            spec = sys.modules[name].__spec__ or _made_up_spec(name)
        elif parent is None:
            spec = find_spec(name)
        else:
            spec = PathFinder.find_spec(name, list(parent.submodule_search_locations or ()))
        if spec is None:
            return None
        directories = list(spec.submodule_search_locations or ())
    except AttributeError, ImportError, KeyError, ValueError:
        return None
    if spec.origin and not spec.has_location:  # It is built in or frozen.
        return None
    return None if any(map(is_library_path, filter(None, [spec.origin, *directories]))) else spec


def _made_up_spec(name: str) -> ModuleSpec | None:
    """Describes a module that a program has built itself, as pytest does for a test's parents."""
    if isinstance(path := vars(sys.modules[name]).get("__file__"), str):
        return spec_from_file_location(name, path)
    is_parent = any(other.startswith(f"{name}.") for other in list(sys.modules))
    return ModuleSpec(name, None, is_package=True) if is_parent else None


def _saved(spec: ModuleSpec) -> SavedModule | None:
    """Returns None if there is no source, as for a native module. The job then searches for it."""
    directories = None
    if spec.submodule_search_locations is not None:
        directories = [*map(os.path.abspath, spec.submodule_search_locations)] or [os.devnull]
    if not spec.origin:
        return SavedModule("", "", directories) if directories else None
    if not spec.origin.endswith(".py"):
        return None
    try:
        with tokenize.open(spec.origin) as file:
            return SavedModule(os.path.abspath(spec.origin), file.read(), directories)
    except OSError, SyntaxError, UnicodeError:
        return None


def _source_imports(name: str, module: SavedModule) -> list[str]:
    try:
        code = compile(module.source, module.path, "exec", dont_inherit=True)
    except SyntaxError, ValueError:  # The job reports it, if it does import the module.
        return []
    return list(imported_names(code, package_name(name, module)))


def package_name(name: str, module: SavedModule) -> str:
    """Returns the package from which a module's relative imports start."""
    return name if module.directories else name.rpartition(".")[0]
