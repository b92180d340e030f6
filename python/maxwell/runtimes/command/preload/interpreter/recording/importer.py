"""Repeats a task's import under all watchers, and finds out which modules depend on which.

`Importer.run` has three steps:

1. It installs the watchers, and two hooks of its own: `_loading` surrounds the loading of each
   module, and `_on_statement` follows each `import` statement.
2. It runs the import. A watcher or a hook may refuse it at any point, which does not return.
3. It collects the new modules, the events and the earlier imports that they need into a
   `SharedImport`, from which a fork reveals them to its task.

A *patch* is an attribute of a library that the task had changed before its import, such as
`time.sleep`. The shared process lacks it, so an import that may use it is refused.
"""

from __future__ import annotations

import builtins
import sys
from _thread import get_ident
from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from itertools import islice
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from ..import_hook import as_machinery, calling_frames, intercept_imports
from ..known_libraries import REPAIRS
from ..libraries import attributes_of, is_users, package_of
from ..shared_imports import Binding, SharedImport, SharedImports
from ..snapshot import IMPORT_HOOKS
from ..warm_up import warm_up
from .identity import IdentityWatcher
from .loggers import LoggerWatcher
from .outside import OutsideWatcher
from .process_state import IMPORTER_FILE, ProcessWatcher
from .record import Recording, module_of
from .variables import VariableWatcher

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

_STREAMS: Final = ("sys.stderr", "sys.stdin", "sys.stdout")
_MODULES_PER_BLOCK: Final = 512
_blank_modules: Final[list[ModuleType]] = []


class Importer:
    """Runs one import, which must not reach the modules that are `left_out`."""

    def __init__(self, recording: Recording, shared: SharedImports, left_out: set[str]) -> None:
        self._recording = recording
        self._shared = shared
        self._left_out = left_out
        self._thread = get_ident()
        self._module_count = len(sys.modules)
        self._used_modules: set[str] = set()
        """The names that the import has asked for. They lead to the earlier imports it needs."""
        self._replaced: dict[str, tuple[object, ...]] = {}
        """The attribute that each new submodule has replaced in its package."""
        self._searched: set[str] = set()
        """The top-level names that were looked up on the path."""
        self._is_by_library = recording.request.is_lazy
        """Whether a library began the import while in use, instead of the task's own code."""
        self._patches: dict[str, list[str]] = {}
        """The attributes that the task had changed before its import, by package."""
        for patch in recording.request.patches:
            self._patches.setdefault(package_of(patch), []).append(patch)

    def run(self) -> SharedImport:
        """Returns the result, unless the recording gives up."""
        recording = self._recording
        # A module with `__getattr__` may import on demand, and cache the result in an attribute.
        attributes_before = {
            name: set(attributes_of(module))
            for name, module in sys.modules.items()
            if "__getattr__" in attributes_of(module)
        }
        with recording.finish:
            process = ProcessWatcher(recording)
            VariableWatcher(recording)
            IdentityWatcher(recording)
            LoggerWatcher(recording)
            OutsideWatcher(recording)
            self._watch_import_statements()
            recording.watch(sys.modules["_frozen_importlib"], "_new_module", _adjacent_module)
            intercept_imports(self._loading)
            recording.finish.callback(intercept_imports, nullcontext)
            self._import()
            warm_up(recording.older_modules)
            process.wait_for_threads()
        return self._collect(attributes_before)

    def _import(self) -> None:
        """Runs the import statement, unless the task's patches may have changed its outcome."""
        request = self._recording.request
        is_standard = self._recording.package in sys.stdlib_module_names
        if IMPORT_HOOKS in request.patches and not is_standard:
            self._recording.refuse("would miss the task's import hook")
        own_patches = self._patches.get(package_of(request.name))
        if own_patches and not self._is_by_library:
            self._recording.refuse(f"may use {own_patches[0]}, which the task changes")
        statement = compile("__import__(name)", IMPORTER_FILE, "exec")
        importer = "library" if self._is_by_library else "__main__"  # It selects the warnings.
        try:
            exec(statement, {"__name__": importer, "name": request.name})  # noqa: S102
        except BaseException as error:
            if not (request.has_failed and isinstance(error, ImportError)):
                self._recording.refuse(f"raises {type(error).__name__} outside a task")

    @contextmanager
    def _loading(self, name: str) -> Generator[None]:
        """Checks a module before and after it is loaded, and keeps it on the stack meanwhile."""
        recording = self._recording
        self._add_dependency(name)
        if name in sys.modules or get_ident() != self._thread:
            yield
            return
        if name in self._left_out:
            recording.refuse_quietly()
        if "." not in name and name not in self._searched:
            self._searched.add(name)
            if is_users(find_spec(name)):
                recording.refuse(f"loads {name}, which is not an installed library")
        parent, _, child = name.rpartition(".")
        if child in (siblings := attributes_of(sys.modules.get(parent))):
            self._replaced[name] = (siblings[child],)
        self._at_boundary()
        recording.stack.append(name)
        try:
            yield
            if name in sys.modules:
                self._after_module(name)
        finally:
            self._at_boundary()
            recording.stack.pop()

    def _at_boundary(self) -> None:
        """Attributes everything so far to the running module, before another one takes over."""
        # A module may add others to `sys.modules` itself, as compiled packages do.
        for name in [*islice(reversed(sys.modules), max(0, len(sys.modules) - self._module_count))]:
            self._add_dependency(name)
        self._module_count = len(sys.modules)
        for function in self._recording.at_boundary:
            function()

    def _after_module(self, name: str) -> None:
        """Checks a module that has been loaded.

        A few keep state that each task needs afresh, such as a random seed. `REPAIRS` has the
        functions that renew it, which are tried here and then recorded for each fork.
        """
        module = sys.modules[name]
        if is_users(attributes_of(module).get("__spec__")):
            self._recording.refuse("runs code that is not an installed library")
        for function in self._recording.after_module:
            function(name)
        if name in REPAIRS:
            try:
                REPAIRS[name](module)
            except Exception:
                self._recording.refuse("has state that a fork cannot renew in this release")
            self._recording.add("effect", REPAIRS[name], module)

    def _watch_import_statements(self) -> None:
        """Sees the imports of modules that are already loaded, which reach no other hook."""
        original = builtins.__import__
        is_recording = True

        @as_machinery
        def watched(
            name: str,
            globals: Any = None,  # noqa: A002, ANN401
            locals: Any = None,  # noqa: A002, ANN401
            fromlist: Sequence[str] | None = (),
            level: int = 0,
        ) -> ModuleType:
            module = original(name, globals, locals, fromlist, level)
            if is_recording:
                self._on_statement(module.__name__ if level else name, fromlist or ())
            return module

        def restore() -> None:
            nonlocal is_recording
            is_recording = False
            if builtins.__import__ is watched:
                builtins.__import__ = original

        builtins.__import__ = watched
        self._recording.finish.callback(restore)

    def _on_statement(self, name: str, fromlist: Sequence[str]) -> None:
        self._add_dependency(name)
        if name in self._recording.older_modules:
            self._used_modules.update(f"{name}.{item}" for item in fromlist)
        if package_of(name) in self._patches:
            self._check_patches(self._patches[package_of(name)])

    def _add_dependency(self, name: str) -> None:
        self._used_modules.add(name)
        self._shared.dependencies.setdefault(self._recording.package, set()).add(package_of(name))

    def _check_patches(self, patches: list[str]) -> None:
        """Refuses a module that names an attribute that the task had changed."""
        recording = self._recording
        for frame in calling_frames():
            if frame.f_code.co_name == "<module>" and [module_of(frame)] == recording.stack[-1:]:
                for patch in patches:
                    if self._may_use(frame.f_code, patch):
                        recording.refuse(f"may use {patch}, which the task changes")
                return

    def _may_use(self, module: CodeType, patch: str) -> bool:
        """Returns whether a module's code names a patched attribute.

        A task may patch a library to change its own next import, which can call any function of
        the module. For an import that a library began, only the top-level code counts.
        """
        name = patch.rpartition(".")[2]
        if patch in _STREAMS:  # The standard library's top level names them only to run as scripts.
            is_standard = self._recording.package in sys.stdlib_module_names
            return name in module.co_names and not is_standard
        return name in _names_in(module, is_nested=not self._is_by_library)

    def _collect(self, attributes_before: dict[str, set[str]]) -> SharedImport:
        """Builds the result. `attributes_before` covers the older modules with `__getattr__`."""
        older = self._recording.older_modules
        result = SharedImport(package_of(self._recording.request.name))
        # The names are copied so that they are adjacent too; see `_adjacent_module`.
        result.modules = {
            name.encode().decode(): one for name, one in sys.modules.items() if name not in older
        }
        result.events = self._recording.events
        result.searched = frozenset(self._searched)
        # An older module may have gained an attribute that leads to a new one. A `Binding` removes
        # that attribute while the new modules are hidden, and sets it when they are revealed.
        for name, module in result.modules.items():
            parent, _, child = name.rpartition(".")
            self._used_modules.add(parent)
            if parent in older and attributes_of(sys.modules.get(parent)).get(child) is module:
                replaced = self._replaced.get(name, ())
                result.bindings.append(Binding(parent, child, module, replaced))
        for name, former in attributes_before.items():
            attributes = attributes_of(sys.modules.get(name))
            for key in attributes.keys() - former:
                if getattr(attributes[key], "__module__", None) in result.modules:
                    result.bindings.append(Binding(name, key, attributes[key]))
                    self._used_modules.add(name)
        direct = set(filter(None, map(self._shared.by_module.get, self._used_modules)))
        required = direct.union(*(one.requires for one in direct))
        result.requires = [one for one in self._shared.imports if one in required]
        return result


def _adjacent_module(_create: object, name: str) -> ModuleType:
    """Returns a new module that lies next to others in memory.

    Revealing a module changes its reference count, for which a task has to copy its page.
    """
    if not _blank_modules:
        _blank_modules.extend(ModuleType("") for _ in range(_MODULES_PER_BLOCK))
    module = _blank_modules.pop()
    module.__name__ = name
    return module


def _names_in(code: CodeType, *, is_nested: bool) -> set[str]:
    names = set(code.co_names)
    for constant in code.co_consts if is_nested else ():
        if isinstance(constant, CodeType):
            names |= _names_in(constant, is_nested=True)
    return names
