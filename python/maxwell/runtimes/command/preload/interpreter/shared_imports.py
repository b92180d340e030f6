"""Keeps the imported libraries out of `sys.modules` until a task imports them itself.

The shared process calls `show_all` before it imports more, and `hide_all` before it forks. In a
task, `reveal` runs the checks of a module's import and of those that it requires, puts their
modules back, and repeats their effects. A package that fails a check is *discarded*, with those
that depend on it, so that the task imports them afresh.
"""

from __future__ import annotations

import os
import sys
from _thread import RLock
from typing import TYPE_CHECKING, Literal, NamedTuple

from .libraries import attributes_of, is_native, package_of, users_modules

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import ModuleType


class Event(NamedTuple):
    """Something that a package's import read or did.

    A `check` returns how the task differs, or a false value. A `variables` event changes the
    environment, which later checks must see. An `effect` runs once all checks have passed.
    """

    kind: Literal["check", "variables", "effect"]
    package: str
    run: Callable[[], object]


class Binding(NamedTuple):
    """A name that an import has added to an older module, such as a submodule in its package."""

    holder: str
    name: str
    value: object
    former: tuple[object, ...] = ()
    """Holds the value that the name had before, or is empty if the name is new."""


class SharedImport:
    """The modules that one `Import` has loaded, and its events in their order."""

    def __init__(self, package: str) -> None:
        self.package = package
        self.modules: dict[str, ModuleType] = {}
        self.bindings: list[Binding] = []
        self.events: list[Event] = []
        self.searched: frozenset[str] = frozenset()
        """The top-level names that it looked up in `sys.path`, including missing ones."""
        self.requires: list[SharedImport] = []
        """The earlier imports whose modules it uses, directly or not, in their order."""
        self.is_hidden = False

    def hide(self) -> None:
        self.is_hidden = True
        for binding in self.bindings:
            attributes = attributes_of(sys.modules.get(binding.holder))
            if binding.former:
                attributes[binding.name] = binding.former[0]
            else:
                attributes.pop(binding.name, None)
        for name in self.modules:
            sys.modules.pop(name, None)

    def show(self) -> None:
        self.is_hidden = False
        sys.modules.update(self.modules)
        for binding in self.bindings:
            attributes_of(sys.modules.get(binding.holder))[binding.name] = binding.value

    def split_off(self, packages: set[str]) -> SharedImport:
        """Moves all that belongs to some packages into a new import."""
        part = SharedImport(self.package)
        for name in [name for name in self.modules if package_of(name) in packages]:
            part.modules[name] = self.modules.pop(name)
        part.bindings = [one for one in self.bindings if package_of(one.holder) in packages]
        self.bindings = [one for one in self.bindings if package_of(one.holder) not in packages]
        part.events = [event for event in self.events if event.package in packages]
        self.events = [event for event in self.events if event.package not in packages]
        part.searched = self.searched & packages
        return part


class SharedImports:
    """All that a shared process has imported.

    Attributes:
        imports: the imports in their order.
        by_module: the import that loaded each module.
        dependencies: for each top-level package, those that it imports.
        tried: the names of all `Import` messages, including those that were left out.
    """

    def __init__(self) -> None:
        self.imports: list[SharedImport] = []
        self.by_module: dict[str, SharedImport] = {}
        self.dependencies: dict[str, set[str]] = {}
        self.tried: set[str] = set()
        self._lock = RLock()
        self._discarded: list[object] = []
        """Keeps discarded modules alive, so that their objects are not finalized."""
        os.register_at_fork(after_in_child=self._renew_lock)

    def _renew_lock(self) -> None:
        self._lock = RLock()

    def add(self, shared: SharedImport) -> None:
        self.imports.append(shared)
        self.by_module.update(dict.fromkeys(shared.modules, shared))

    def hide_all(self) -> None:
        for shared in reversed(self.imports):
            shared.hide()

    def show_all(self) -> None:
        for shared in self.imports:
            shared.show()

    def reveal(self, name: str, on_difference: Callable[[str], None]) -> None:
        """Gives a task a shared module, unless its own import would have another result."""
        effects: list[Event] = []
        with self._lock:
            for part in self._parts_for(name):
                self._discard_differences(part, on_difference)
                part.show()
                effects += [event for event in part.events if event.kind == "effect"]
        for effect in effects:
            effect.run()

    def _parts_for(self, name: str) -> Iterator[SharedImport]:
        """Yields the hidden imports that a module needs, or the needed packages of them.

        A dependency that another library happened to load first does not bring that library along.
        """
        package, last = package_of(name), self.by_module[name]
        for shared in (*last.requires, last):
            if not shared.is_hidden:
                continue
            needed = {package} if package == shared.package else self._needed_by(package)
            yield shared if shared.package in needed else shared.split_off(needed)

    def _needed_by(self, package: str) -> set[str]:
        """Returns a package and all that it imports, directly or not."""
        packages, unvisited = {package}, [package]
        while unvisited:
            found = self.dependencies.get(unvisited.pop(), set()) - packages
            packages |= found
            unvisited += found
        return packages

    def _discard_differences(
        self, part: SharedImport, on_difference: Callable[[str], None]
    ) -> None:
        """Discards each package that the task shadows with its own module, or whose check fails."""
        replaced = part.modules.keys() & sys.modules.keys()
        missing = part.searched.difference(self.by_module)
        replaced.update(name for name in missing if sys.modules.get(name) is not None)
        for name in sorted({*users_modules(part.searched), *replaced}):
            on_difference(f"it has its own module {name}")
            self._discard(package_of(name), part)
            part.modules.pop(name, None)
        while failure := _run_checks(part.events):
            package, difference = failure
            on_difference(f"the import of {package} {difference}")
            self._discard(package, part)

    def _discard(self, package: str, part: SharedImport) -> None:
        """Leaves a package and all that depend on it for the task to import.

        Their native modules stay, because many cannot be loaded twice.
        """
        packages = {package, *(one for one in self.dependencies if package in self._needed_by(one))}
        for shared in {part, *(one for one in self.imports if one.is_hidden)}:
            discarded = shared.split_off(packages)
            shared.modules |= {
                name: one for name, one in discarded.modules.items() if is_native(one)
            }
            self._discarded.append(discarded)


def _run_checks(events: list[Event]) -> tuple[str, object] | None:
    """Applies an import's variables, or returns the package and result of a failed check."""
    variables_before: dict[bytes, bytes] | None = None
    for event in events:
        if event.kind == "variables":
            variables_before = variables_before or dict(os.environb)
            event.run()
        elif event.kind == "check" and (difference := event.run()):
            if variables_before is not None:
                for name in os.environb.keys() - variables_before.keys():
                    del os.environb[name]
                os.environb.update(variables_before)
            return event.package, difference
    return None
