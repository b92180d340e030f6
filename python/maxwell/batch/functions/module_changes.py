"""Finds what a script has changed in the modules that a function uses, such as `solver.MODEL`.

A job imports these modules again. It then repeats only the changes, so that the clients which a
module creates, and the variables which it reads, are still the job's own.

A `State` describes a value and its parts, in a `fresh` import or in the `current` process. A `Path`
leads to a value in steps of `(how, key)`: first its `module`, and then a `variable`, an `item`, an
`attribute`, or an attribute that is `fixed` and cannot be assigned.

After `solver.OPTIONS["model"] = "b"`, `_differences` finds the path of module `solver`, variable
`OPTIONS` and item `model`, and `_add` records a `Change` that sets only that item. Had the script
reordered the dict's keys, the change would `fill` the whole dict.
"""

from __future__ import annotations

import dis
import os
import re
import sys
import tempfile
from functools import cached_property
from importlib.machinery import SourceFileLoader
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from maxwell.batch.functions.fresh_import import fresh_import
from maxwell.batch.functions.module_state import ModuleStates, is_private, without_addresses
from maxwell.batch.functions.pickling import FunctionPickler, is_client
from maxwell.batch.functions.runner import value_at
from maxwell.errors import ConfigError
from maxwell.gateway.shared.providers import known_providers

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from maxwell.batch.functions.module_state import Path, State
    from maxwell.batch.functions.own_modules import SavedModule

_SETTINGS_MODULE: Final = re.compile(r"(\w+)\.(\w+\.)*_?(config|constants|defaults|settings)")
"""Matches names such as `library.config` or `library.core._settings`."""
_ROUTE: Final = re.compile(r"(\w+_)?(api_base|api_key|base_url)|azure_endpoint")
"""The variables of libraries that would lead their calls past the gateway."""
_CONTAINERS: Final = ("builtins.dict", "builtins.list", "builtins.set")


class Change(NamedTuple):
    """A step of `runner._restore`. `fill` replaces the contents of a container, which stays."""

    path: Path
    action: Literal["set", "fill", "delete"]
    value: Any


class _Difference(NamedTuple):
    path: Path
    fresh: State | None
    current: State | None


class _JobsVariable(NamedTuple):
    """Stands for a provider's key or address, of which a job has its own."""

    name: str

    def __reduce__(self) -> tuple[object, ...]:
        return os.getenv, (self.name,)


class ModuleChanges:
    """Compares the user's `modules` and the `libraries` that they name with a fresh import.

    Attributes:
        changes: what a job must do after its imports.
        imports: the modules that it must import first, so that they see what they saw here.
        replaced_functions: see `FunctionPickler`.
        module_names: the modules that the changed values need.

    Raises:
        ConfigError: MX1006 if a job cannot get a changed value.
    """

    def __init__(
        self,
        modules: Mapping[str, SavedModule],
        libraries: Collection[str],
        subject: str,
        environ: Mapping[str, str],
    ) -> None:
        self._modules = modules
        self._subject = subject
        self._environ = environ
        self.changes: list[Change] = []
        self.imports: list[str] = []
        self.replaced_functions: dict[str, str] = {}
        self.module_names: set[str] = set()
        own = [name for name in sys.modules.copy() if name in modules]
        if not (names := [*_with_settings(libraries), *own]):
            return
        self._fresh = fresh_import(names, modules)
        for name in filter(self._fresh.errors.__contains__, own):
            raise ConfigError(
                f"{subject} needs the module {name}, which a task could not import: "
                f"{self._fresh.errors[name]}",
                code="MX1006",
                hint="move that work from the top of the module into a function, or to your script",
            )
        self._replaced: list[Path] = []  # A reference into one of these must be set again.
        for name, current in ModuleStates(modules).of(self._fresh.states).items():
            for difference in self._differences(
                (("module", name),), self._fresh.states[name], current
            ):
                self._add(difference)
        self.imports = own if self.changes else []

    def _differences(
        self, path: Path, fresh: State | None, current: State | None
    ) -> list[_Difference]:
        """Returns the smallest parts whose replacement makes a fresh value like the current one."""
        whole = [_Difference(path, fresh, current)]
        if fresh is None or current is None:
            return whole
        if first := current.first_path:  # The same object was met at that path before.
            is_stale = any(first[: len(other)] == other for other in self._replaced)
            return whole if is_stale or fresh.first_path != first else []
        if fresh.parts is None or current.parts is None:
            return [] if fresh == current or self._is_temporary(path, fresh) else whole
        if (fresh.kind, fresh.text) != (current.kind, current.text) or _is_reordered(
            fresh, current
        ):
            return whole
        found: list[_Difference] = []
        for step in current.parts | fresh.parts:
            place = (*path, step)
            parts = self._differences(place, fresh.parts.get(step), current.parts.get(step))
            found += (one for one in parts if not self._is_internal(one))
        direct = [one.path[-1] for one in found if len(one.path) == len(path) + 1]
        if direct and (isinstance(value_at(path), tuple) or "fixed" in dict(direct)):
            return whole  # The changed part cannot be assigned.
        return found

    def _is_temporary(self, path: Path, fresh: State) -> bool:
        """A job keeps the temporary files that its import creates, because jobs run at once."""
        if fresh.parts is not None or self._fresh.directory not in fresh.text:
            return False
        value = value_at(path)
        return isinstance(value, str | os.PathLike) and str(value).startswith(tempfile.gettempdir())  # pyright: ignore[reportUnknownArgumentType]

    def _is_internal(self, difference: _Difference) -> bool:
        """Returns whether a difference is only a cache, flag, counter or address of a library."""
        path, fresh, current = difference
        is_library, is_hidden = self._is_in_library(path), self._is_hidden(path)
        if fresh is None and _is_cached_property(path):  # It was computed at first use.
            return True
        if fresh is None or current is None:  # The value was added or deleted.
            is_lazy_import = is_library and len(path) == 2  # It is a variable of the module itself.
            return is_lazy_import or (is_hidden and (current is None or path[-1][0] != "item"))
        if is_hidden and current.kind in ("builtins.bool", "builtins.int"):
            return True
        is_alike = without_addresses(repr(fresh)) == without_addresses(repr(current))
        return (is_library or is_hidden) and is_alike and not current.first_path

    def _is_hidden(self, path: Path) -> bool:
        """Returns whether a path leads through a private attribute of a library's object."""
        for length in range(2, len(path)):
            owner = value_at(path[:length])
            is_own = (
                isinstance(owner, type | FunctionType) or type(owner).__module__ in self._modules
            )
            if not is_own and is_private(owner, path[length]):
                return True
        return False

    def _is_in_library(self, path: Path) -> bool:
        return path[0][1] not in self._modules

    def _add(self, difference: _Difference) -> None:
        """Records the `Change` for a difference, unless a job would arrive at the value itself.

        A provider's key or address becomes the job's own. A value that cannot be pickled is refused
        unless it is a cache. A container is refilled in place, so that references to it stay valid.
        """
        path, fresh, current = difference
        if current is None:
            self.changes.append(Change(path, "delete", None))
            return
        value = value_at(path)
        if fresh and self._is_edited(value, fresh, current):
            return
        if variable := self._provider_variable(value):
            self.changes.append(Change(path, "set", _JobsVariable(variable)))
            return
        name = _path_text(path)
        subject = f"{self._subject} depends on `{name}`, which has been changed and"
        is_route = self._is_in_library(path) and _ROUTE.fullmatch(str(path[-1][1]))
        if is_route and isinstance(value, str):
            hint = "set the provider's variable instead, such as OPENAI_BASE_URL or OPENAI_API_KEY"
            raise ConfigError(f"{subject} would bypass Maxwell's gateway", code="MX1006", hint=hint)
        if fresh and fresh.kind == "builtins.function":
            self.replaced_functions[name] = fresh.text.partition(" ")[0]
        pickler = FunctionPickler(subject, self._environ, self.replaced_functions)
        try:
            pickler.add(value)
        except ConfigError:
            if self._is_cache(difference, value):
                return
            raise
        self.module_names |= pickler.module_names
        self._replaced.append(path)
        is_kept = fresh and fresh.kind == current.kind and fresh.kind in _CONTAINERS
        if fresh and is_kept and not (fresh.first_path or current.first_path):
            self.changes.append(Change(path, "fill", value.copy()))
        else:
            self.changes.append(Change(path, "set", value))

    def _is_edited(self, value: object, fresh: State, current: State) -> bool:
        """Returns True if a loader has rewritten a function, and raises if its file was edited."""
        name, _, code = current.text.partition(" ")  # A function's name, and its code's digest.
        if not isinstance(value, FunctionType) or current.parts is None or "<" in name:
            return False
        if not fresh.text.startswith(f"{name} ") or fresh.text.endswith(code):
            return False  # It is another function, or has the same code.
        if type(value.__globals__.get("__loader__")) is not SourceFileLoader:
            return True
        raise ConfigError(
            f"{self._subject} needs `{name}`, whose file has changed since it was imported",
            code="MX1006",
            hint="reload the module with `importlib.reload`, or restart Python",
        )

    def _provider_variable(self, value: object) -> str:
        if not (isinstance(value, str) and value):
            return ""
        names = (name for spec in known_providers(os.environ).values() for name in spec.variables)
        return next((name for name in names if os.environ.get(name) == value), "")

    def _is_cache(self, difference: _Difference, value: object) -> bool:
        """Returns whether a job would create a value itself, as it does a client at first use."""
        path, fresh, _ = difference
        if self._is_hidden(path):
            return True
        if fresh is not None and fresh.kind != "builtins.NoneType":  # A cache starts out empty.
            return False
        how, name = path[-1]
        is_library, is_one_client = self._is_in_library(path), is_client(type(value))
        if how == "item":
            return is_library or is_one_client
        if is_library and is_one_client:
            return True
        return name in _assigned_names(value_at(path[:-1]))  # Its owner fills it in later.


def _with_settings(libraries: Collection[str]) -> list[str]:
    """Returns the loaded modules of installed `libraries`, and their modules of settings."""
    packages = {name.partition(".")[0] for name in libraries}
    packages -= sys.stdlib_module_names
    return [
        name
        for name, module in sorted(sys.modules.copy().items())
        if name.partition(".")[0] in packages and hasattr(module, "__dict__")
        if name in libraries or name in packages or _SETTINGS_MODULE.fullmatch(name)
    ]


def _is_cached_property(path: Path) -> bool:
    how, name = path[-1]
    owner: object = value_at(path[:-1])
    return how == "variable" and isinstance(getattr(type(owner), name, None), cached_property)


def _is_reordered(fresh: State, current: State) -> bool:
    """Returns whether adding and deleting a dict's keys would give them another order."""
    before, after = (
        [step for step in one.parts or () if step[0] == "item"] for one in (fresh, current)
    )
    kept = dict.fromkeys(filter(set(after).__contains__, before))
    return list(kept | dict.fromkeys(after)) != after


def _assigned_names(owner: object) -> Iterator[str]:
    """Yields the variables that a module's functions or an object's methods assign after set-up."""
    is_module = isinstance(owner, ModuleType)
    for member in vars(owner if is_module or isinstance(owner, type) else type(owner)).values():
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        if isinstance(function, FunctionType) and function.__name__ != "__init__":
            operation = "STORE_GLOBAL" if is_module else "STORE_ATTR"
            instructions = dis.get_instructions(function)
            yield from (one.argval for one in instructions if one.opname == operation)


def _path_text(path: Path) -> str:
    steps = (f"[{key!r}]" if how == "item" else f".{key}" for how, key in path)
    return "".join(steps).removeprefix(".")
