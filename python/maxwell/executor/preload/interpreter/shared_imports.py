"""Keeps the imported libraries out of `sys.modules` until a task imports them itself."""

from __future__ import annotations

import os
import sys
from _thread import RLock
from typing import TYPE_CHECKING, Literal, NamedTuple

from .libraries import attributes_of, is_native, package_of, users_modules

if TYPE_CHECKING:
    from collections.abc import Callable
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


class SharedImport:
    """The modules that one `Import` has loaded, and its events in their order."""

    def __init__(self) -> None:
        self.modules: dict[str, ModuleType] = {}
        self.bindings: list[Binding] = []
        self.events: list[Event] = []
        self.searched: frozenset[str] = frozenset()
        """The top-level names that it looked up in `sys.path`, including missing ones."""
        self.requires: list[SharedImport] = []
        self.is_hidden = False

    def hide(self) -> None:
        self.is_hidden = True
        for binding in self.bindings:
            attributes_of(sys.modules.get(binding.holder)).pop(binding.name, None)
        for name in self.modules:
            sys.modules.pop(name, None)

    def show(self) -> None:
        self.is_hidden = False
        sys.modules.update(self.modules)
        for binding in self.bindings:
            attributes_of(sys.modules.get(binding.holder))[binding.name] = binding.value

    def discard(self, packages: set[str]) -> None:
        """Leaves packages for the task to import. Many native modules cannot be loaded twice."""
        self.modules = {
            name: module
            for name, module in self.modules.items()
            if package_of(name) not in packages or is_native(module)
        }
        self.bindings = [one for one in self.bindings if package_of(one.holder) not in packages]
        self.events = [event for event in self.events if event.package not in packages]


class SharedImports:
    """All that a shared process has imported.

    Attributes:
        imports: the imports in their order.
        by_module: the import that loaded each module.
        importers: for each top-level package, those that import it.
        tried: the names of all `Import` messages, including those that were left out.
    """

    def __init__(self) -> None:
        self.imports: list[SharedImport] = []
        self.by_module: dict[str, SharedImport] = {}
        self.importers: dict[str, set[str]] = {}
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
            self._reveal(self.by_module[name], on_difference, effects)
        for effect in effects:
            effect.run()

    def _reveal(
        self, shared: SharedImport, on_difference: Callable[[str], None], effects: list[Event]
    ) -> None:
        if not shared.is_hidden:
            return
        for required in shared.requires:
            self._reveal(required, on_difference, effects)
        replaced = shared.modules.keys() & sys.modules.keys()
        for name in (*users_modules(shared.searched), *replaced):
            on_difference(f"it has its own module {name}")
            self._discard(package_of(name))
            shared.modules.pop(name, None)
        while failure := _run_checks(shared.events):
            package, difference = failure
            on_difference(f"the import of {package} {difference}")
            self._discard(package)
        shared.show()
        effects += [event for event in shared.events if event.kind == "effect"]

    def _discard(self, package: str) -> None:
        """Discards the hidden modules of a package, and of all packages that depend on it."""
        packages, unvisited = {package}, [package]
        while unvisited:
            importers = self.importers.get(unvisited.pop(), set()) - packages
            packages |= importers
            unvisited += importers
        for shared in self.imports:
            if shared.is_hidden:
                self._discarded.append(shared.modules)
                shared.discard(packages)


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
