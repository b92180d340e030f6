"""Finds the columns that a function may read, from the code and the values that it can reach.

Other functions of its modules do not count, because its judge may be one of them.
"""

from __future__ import annotations

import dis
import gc
import inspect
import json
import re
import sys
from contextlib import suppress
from functools import cache
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Final, cast

from maxwell.batch.functions.own_modules import (
    SavedModule,
    imported_names,
    is_library_path,
    package_name,
)
from maxwell.batch.functions.runner import SETTINGS_FILE
from maxwell.config.tasks import variable_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.batch.functions.package import Package

_FIELD: Final = r"""(?:\{[{%]?\s*(?:\w+[.\[]['"]?)?|\$|%\()"""
"""The prefix of a name in a template of `str.format`, Jinja, `string.Template` or `%`."""
_COMPUTES_MEMBERS: Final = frozenset({"getattr", "vars", "getmembers", "__dict__"})
_TURNS_KEYS_INTO_NAMES: Final = frozenset({"DICT_MERGE", "setattr", "__getattr__", "__dict__"})
"""After `ask(**row)`, for example, a column may be read as a parameter or an attribute."""


def reached_columns(function: object, package: Package, columns: Sequence[str]) -> list[str]:
    """Returns the columns that the function of a package names, also through its helpers."""
    saved = json.loads(package.files[SETTINGS_FILE])["modules"]
    reach = _Reach({name: SavedModule(**module) for name, module in saved.items()})
    reach.follow(function)
    names = set(reach.strings)
    if not _TURNS_KEYS_INTO_NAMES.isdisjoint({*reach.operations, *reach.names, *reach.strings}):
        names |= reach.names | reach.parameters
    for text in reach.strings:  # As in `"question hint".split()`.
        if {*(words := text.replace(",", " ").split())} <= {*columns}:
            names.update(words)
    templates = "\0".join(reach.strings)
    return [
        column
        for column in columns
        if {column, variable_name(column)} & names
        or re.search(rf"{_FIELD}{re.escape(column)}(?!\w)", templates)
    ]


@cache
def _is_users_module(name: str) -> bool:
    """A package lacks the module of a local function, whose pickle has the code itself."""
    file = getattr(sys.modules[name], "__file__", None)
    return name == "__main__" or (isinstance(file, str) and not is_library_path(file))


class _Reach:
    """Walks from a value through the user's own code. A library counts only with its objects.

    Attributes:
        strings: the constants and other strings.
        names: the global variables and attributes that the code uses.
        parameters: those of its functions.
        operations: the names of its instructions.
    """

    def __init__(self, modules: Mapping[str, SavedModule]) -> None:
        self.strings: set[str] = set()
        self.names: set[str] = set()
        self.parameters: set[str] = set()
        self.operations: set[str] = set()
        self._saved = modules
        self._modules: dict[str, ModuleType | None] = {}
        """The user's modules that the code refers to. None is one that is not imported yet."""
        self._seen: dict[int, object] = {}
        self._pending: list[object] = []

    def follow(self, function: object) -> None:
        self._pending.append(function)
        while self._pending:
            while self._pending:
                if id(value := self._pending.pop()) not in self._seen:
                    self._seen[id(value)] = value
                    self._pending += self._parts(value)
            self._pending += (one for one in self._used_members() if id(one) not in self._seen)

    def _used_members(self) -> Iterable[object]:
        """A module may be passed around, so any code may name its members."""
        uses_all = not _COMPUTES_MEMBERS.isdisjoint(self.names)
        for module in filter(None, self._modules.values()):
            for name, value in vars(module).items():
                if uses_all or name in self.names or name in self.strings:
                    yield value

    def _parts(self, value: object) -> Iterable[object]:
        kind = type(value)  # `isinstance` would run the code of a lazy proxy.
        if issubclass(kind, str):
            self.strings.add(str.__str__(cast("str", value)))
        elif kind is FunctionType:
            return self._function_parts(cast("FunctionType", value))
        elif issubclass(kind, type):
            return self._class_parts(cast("type", value))
        elif issubclass(kind, ModuleType):
            module = cast("ModuleType", value)
            if self._is_own(module.__name__):
                self._modules[module.__name__] = module
        elif kind not in (CodeType, FrameType):
            keys = cast("dict[object, object]", value) if kind is dict else ()
            return [kind, *keys, *gc.get_referents(value)]
        return ()

    def _function_parts(self, function: FunctionType) -> Iterable[object]:
        parts: list[object] = [function.__closure__, vars(function)]
        scope = function.__globals__
        if self._is_own(scope.get("__name__")):
            names = self._add_code(function.__code__, scope.get("__package__"))
            parts += (scope[name] for name in scope if name in names or "globals" in names)
            parts += (function.__defaults__, function.__kwdefaults__)
        return parts

    def _class_parts(self, kind: type) -> Iterable[object]:
        if not self._is_own(kind.__module__):
            return ()
        parts: list[object] = [kind.__bases__, dict(vars(kind))]
        with suppress(Exception):  # This evaluates them.
            parts.append(inspect.get_annotations(kind))
        return parts

    def _is_own(self, module: object) -> bool:
        name = str(module)
        return name in self._saved or name not in sys.modules or _is_users_module(name)

    def _add_code(self, outermost: CodeType, package: str | None) -> set[str]:
        """Returns the names that the code uses, with those of its inner functions."""
        names: set[str] = set()
        codes = [outermost]
        for code in codes:
            names.update(code.co_names)
            self.parameters.update(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
            self.operations.update(one.opname for one in dis.get_instructions(code))
            self._pending += code.co_consts
            codes += (one for one in code.co_consts if isinstance(one, CodeType))
        self.names |= names
        for name in imported_names(outermost, package):
            parts = name.split(".")
            for length in range(1, len(parts) + 1):
                self._import(".".join(parts[:length]))
        return names

    def _import(self, name: str) -> None:
        if name in self._modules or (saved := self._saved.get(name)) is None:
            return
        self._modules[name] = sys.modules.get(name)
        if name not in sys.modules:  # It has no values yet, so all of its source counts.
            with suppress(SyntaxError, ValueError):
                code = compile(saved.source, saved.path, "exec", dont_inherit=True)
                self._add_code(code, package_name(name, saved))
