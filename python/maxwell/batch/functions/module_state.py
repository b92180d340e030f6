"""Describes the values in modules, so that those of two processes can be compared.

A *path* leads to a value. Its first step names a module. Each further step is a `variable` in a
`__dict__`, an `item`, another `attribute`, or an attribute that is `fixed` and cannot be assigned.
A value is described either as one text (`_whole`), or by its parts (`_split`), so that a job need
replace only those that differ.
"""

# ruff: noqa: ANN401 - the values are the user's

from __future__ import annotations

import hashlib
import pickle
import random
import re
import sys
from contextlib import suppress
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from maxwell.batch.functions.pickling import is_client

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

Step = tuple[str, Any]
Path = tuple[Step, ...]

_DEPTH_MAX: Final = 16
"""Enough for the settings of an agent's tools. Deeper values are compared by their type."""
_ITEMS_MAX: Final = 1_000
"""A larger container holds data, and is compared by its pickle, which is much faster."""
_SCALARS: Final = (type(None), bool, int, float, complex, str, bytes)
_ROUTINES: Final = (type, FunctionType, BuiltinFunctionType, MethodType)
_FIXED: Final[dict[type, tuple[str, ...]]] = {
    MethodType: ("__func__", "__self__"),
    partial: ("func", "args", "keywords"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset"),
}
_COMPILED: Final = ("SchemaSerializer", "SchemaValidator")
"""Pydantic derives these from a schema, and their pickles differ in each process."""
_ADDRESS: Final = re.compile(r"0x[0-9a-f]{6,}|\d{9,}")


class State(NamedTuple):
    """A value's description, and those of its parts.

    `{"n": 1}` has the `kind` `builtins.dict`, and one part under `("item", "n")`, whose `text` is
    `0x1`. A value with no text, parts or `first_path` is compared only by its kind.
    """

    kind: str
    text: str = ""
    parts: dict[Step, State] | None = None
    first_path: Path | None = None
    """Where the same object was met before."""


class ModuleStates:
    """Describes the user's modules, which are named in `own`, and libraries' public variables."""

    def __init__(self, own: Collection[str]) -> None:
        self._own = {*own, "__main__"}
        self._seen: dict[int, tuple[Path, object]] = {}

    def of(self, names: Iterable[str]) -> dict[str, State]:
        return {name: self._module(name) for name in names}

    def _module(self, name: str) -> State:
        parts = {
            ("variable", key): value
            for key, value in sorted(vars(sys.modules[name]).copy().items())
            if key.isidentifier()
            and not key.startswith("__" if name in self._own else "_")
            and not (_is(value, ModuleType) and sys.modules.get(f"{name}.{key}") is value)
        }
        return State("module", parts=self._parts((("module", name),), parts))

    def _parts(self, path: Path, parts: dict[Step, Any]) -> dict[Step, State]:
        return {step: self._state((*path, step), value) for step, value in parts.items()}

    def _state(self, path: Path, value: Any) -> State:
        kind = _kind(value)
        name = f"{kind.__module__}.{kind.__qualname__}"
        if (text := self._whole(path, value)) is not None:
            return State(name, text)
        if id(value) in self._seen:
            return State(name, first_path=self._seen[id(value)][0])
        if not _is(value, tuple):  # Equal constants may or may not be one object.
            self._seen[id(value)] = path, value
        text, parts = self._split(path, value)
        return State(name, text, self._parts(path, parts))

    def _whole(self, path: Path, value: Any) -> str | None:
        """Describes a value as one text, or returns None if its parts are compared separately."""
        if type(value) in _SCALARS or _is(value, PurePath | Enum):
            return hex(value) if type(value) is int else repr(value)
        if _is(value, ModuleType):
            return str(_variables(value).get("__name__"))
        if len(path) > _DEPTH_MAX or type(value).__name__ in _COMPILED:
            return ""
        if _is(value, _ROUTINES):
            return self._routine(path, value)
        if is_client(_kind(value)):
            public = {k: v for k, v in _variables(value).items() if not k.startswith("_")}
            settings = sorted((k, v) for k, v in public.items() if type(v) in _SCALARS)
            return repr([settings, str(_variables(value).get("_base_url"))])
        if _is(value, dict | list | tuple | set | frozenset) and len(value) > _ITEMS_MAX:
            return _digest(value)
        if _is(value, dict) and not all(type(key) in _SCALARS for key in value):
            return repr([self._state((*path, ("fixed", "")), one) for one in value.items()])
        if _is(value, set | frozenset):
            return repr(sorted(repr(self._state((*path, ("fixed", "")), one)) for one in value))
        return _digest(value) if self._is_opaque(value) else None

    def _routine(self, path: Path, value: Any) -> str | None:
        """Names a function or class. Returns None at a user's own definition, which is split."""
        module, name = (getattr(value, key, None) for key in ("__module__", "__qualname__"))
        holder = getattr(value, "__self__", None)
        if _is(value, FunctionType) and value.__globals__.get("__name__") in self._own:
            module = value.__globals__["__name__"]
        if module not in self._own and path[0][1] not in self._own:  # The path starts in a library.
            return ""  # Libraries patch each other on import.
        if _is(holder, random.Random) or hasattr(_kind(holder), "standard_normal"):
            return f"{name} {_digest(holder)}"  # A random generator's method includes its state.
        if _is(value, MethodType) and type(holder).__module__ in self._own:
            return None
        if module in self._own and _is(value, type | FunctionType):
            is_named = getattr(sys.modules.get(str(module)), str(name), None) is value
            if not is_named or path == (("module", module), ("variable", name)):
                return None  # No name leads to it, or this path is its definition.
        return f"{module}.{name}"

    def _is_opaque(self, value: Any) -> bool:
        """Returns whether only an object's pickle shows its value, as for a date or an array."""
        kind = _kind(value)
        if _is(value, (dict, list, tuple, CellType, *_FIXED)) or kind is SimpleNamespace:
            return False
        if _is(value, (*_SCALARS, random.Random)) or hasattr(kind, "__array__"):
            return True
        if kind.__module__ in self._own:
            return False
        is_special = kind.__reduce__ is not object.__reduce__ and not callable(value)
        return is_special or not (_variables(value) or _slots(value) or _is_proxy(kind))

    def _split(self, path: Path, value: Any) -> tuple[str, dict[Step, Any]]:
        """Returns what else describes a value, and its parts."""
        if _is(value, dict):
            return "", {("item", key): one for key, one in list(value.items())}
        if _is(value, list | tuple):
            return str(len(value)), {("item", index): one for index, one in enumerate(value)}
        if _is(value, CellType):
            with suppress(ValueError):  # It is empty.
                return "", {("attribute", "cell_contents"): value.cell_contents}
        if _is(value, FunctionType):
            return _function_text(value), _function_parts(value)
        if _is(value, type):
            members: dict[str, Any] = dict(value.__dict__)
            return f"{value.__module__}.{value.__qualname__}", {
                ("attribute", name): one
                for name, one in members.items()
                if _is(one, FunctionType) or not name.startswith(("__", "_abc_"))
                if not name.startswith("__annotate")
            }
        if names := _FIXED.get(_kind(value)):
            return "", {("fixed", name): getattr(value, name) for name in names}
        parts = {("variable", name): one for name, one in _variables(value).items()}
        parts |= {("attribute", name): one for name, one in _slots(value).items()}
        if path[0][1] in self._own:
            return "", parts
        return "", {step: one for step, one in parts.items() if not is_private(value, step)}


def is_private(owner: object, step: Step) -> bool:
    """Returns whether a step leads to a private attribute that no property shows."""
    how, name = step
    if how == "item" or not name.startswith("_"):
        return False
    return not isinstance(getattr(type(owner), name[1:], None), property)


def without_addresses(text: str) -> str:
    """Libraries put `id()` and the time into their internal names."""
    return _ADDRESS.sub("", text)


def _kind(value: object) -> Any:
    return type(value)


def _is(value: object, kinds: Any) -> bool:
    """Unlike `isinstance`, it does not wake a lazy proxy."""
    return issubclass(type(value), kinds)


def _is_proxy(kind: type) -> bool:
    """Pickling one wakes it. Those in OpenAI's SDK then import hundreds of modules."""
    return any(_is(vars(base).get("__class__"), property) for base in kind.__mro__)


def _variables(value: Any) -> dict[str, Any]:
    with suppress(AttributeError):
        return dict(object.__getattribute__(value, "__dict__"))
    return {}


def _slots(value: object) -> dict[str, Any]:
    slots: dict[str, Any] = {}
    for kind in type(value).__mro__:
        for name, slot in vars(kind).items() if "__slots__" in vars(kind) else ():
            if _is(slot, MemberDescriptorType):
                with suppress(AttributeError):
                    slots[name] = slot.__get__(value)
    return slots


def _function_text(function: FunctionType) -> str:
    """Returns the name under which a function was written, a space, and a digest of its code."""
    name = f"{function.__globals__.get('__name__')}.{function.__code__.co_qualname}"
    return f"{name} {_digest(_code_text(function.__code__))}"


def _code_text(constant: Any) -> str:
    """Omits line numbers, so that a new comment changes nothing."""
    if _is(constant, CodeType):
        return repr([constant.co_code, constant.co_names, *map(_code_text, constant.co_consts)])
    return repr(sorted(map(repr, constant))) if _is(constant, frozenset) else repr(constant)


def _function_parts(function: FunctionType) -> dict[Step, Any]:
    parts = {("variable", name): one for name, one in vars(function).items()}
    parts["attribute", "__defaults__"] = function.__defaults__
    parts["attribute", "__kwdefaults__"] = function.__kwdefaults__
    parts["fixed", "__closure__"] = function.__closure__
    return parts


def _digest(value: object) -> str:
    """Returns the digest of a value's pickle; empty if it has none."""
    digest = hashlib.sha256()
    file: Any = SimpleNamespace(write=digest.update)
    pickler = pickle.Pickler(file)
    pickler.fast = True  # Otherwise it matters which equal strings are one object.
    try:
        pickler.dump(value)
    except Exception:
        return ""
    return digest.hexdigest()
