"""Serves a task's imports from the shared libraries, and reports those that are missing.

The task runs a missing import itself. The shared process then repeats it for later tasks, unless it
may depend on a *patch*: an attribute of a library that this task had changed.

`_around` runs before each import. For a library that may be shared, it reports `importing`, and
`__exit__` later reports the `Import`. The other jobs of a batch wait while the first task imports,
so that task reports even unshared imports. `tried` keeps a name from being reported twice.
"""

from __future__ import annotations

import json
import os
import sys
from _socket import AF_UNIX, SOCK_DGRAM, socket
from _thread import get_ident
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from functools import partial
from importlib.machinery import PathFinder
from typing import TYPE_CHECKING, Final

from .import_hook import MACHINERY_FILE, calling_frames, intercept_imports
from .known_libraries import PATCHING_MODULES, TESTED
from .libraries import attributes_of, file_of, is_library_path, is_users, package_of
from .messages import Import

if TYPE_CHECKING:
    from collections.abc import Callable

    from .messages import Settings
    from .shared_imports import SharedImports
    from .snapshot import ModuleSnapshot

_REPORT_TIMEOUT_S: Final = 5.0


class TaskImports:
    """The import hook of a task."""

    def __init__(self, shared: SharedImports, snapshot: ModuleSnapshot, settings: Settings) -> None:
        self._shared = shared
        self._snapshot = snapshot
        self._settings = settings
        self._is_first = not shared.tried
        """Whether no earlier task has reported an import, so that other jobs wait for this one."""
        self._tested = {*TESTED, *sys.stdlib_module_names}
        """The packages that are shared by default, and those that this task has seen them load."""
        self._first_variables: dict[bytes, bytes] = {}
        self._replaced: set[str] = set()  # The libraries' attributes that the task has reassigned.
        self._modified: set[str] = set()  # Those whose contents it has changed.
        self._unfinished: dict[int, Import] = {}
        """The import that each thread has yet to report."""

    def install(self) -> None:
        """Call this once the process has the task's variables."""
        self._first_variables = dict(os.environb)
        intercept_imports(self._around)

    def shared_module(self, name: str) -> object | None:
        """Returns the shared copy of a module, without revealing it to the task."""
        shared = self._shared.by_module.get(name)
        return shared.modules.get(name) if shared else None

    def report(self, *message: object) -> None:
        """Sends the engine a message. A lost one costs only time."""
        with suppress(OSError), closing(socket(AF_UNIX, SOCK_DGRAM)) as sender:
            sender.settimeout(_REPORT_TIMEOUT_S)
            sender.connect(self._settings.report_path)
            sender.send(json.dumps(message).encode())

    def _around(self, name: str) -> AbstractContextManager[object]:
        """Reveals a shared module, or returns a context that reports the end of its import.

        Only the outermost import of a library that may be shared is reported as an `Import`. Its
        context is this object. Imports within it only add to its `packages`.
        """
        if name in sys.modules or sys.is_finalizing():
            return nullcontext()
        if name in self._shared.by_module:
            self._shared.reveal(name, partial(self.report, "differs"))
            return nullcontext()
        if (outer := self._unfinished.get(get_ident())) is not None:
            if "." not in name:
                outer.packages.insert(0, name)
            return nullcontext()
        if not self._may_share(name):
            # The other jobs wait for the first, which may import a tested library next.
            if not self._is_first or "." in name or name in self._shared.tried:
                return nullcontext()
            self._shared.tried.add(name)  # A failed import may be repeated for ever.
            return _Unshared(self.report)
        # An import may start a thread that imports more of the same package.
        begun = [package_of(other.name) for other in self._unfinished.copy().values()]
        if name in self._shared.tried or package_of(name) in begun or not _is_library(name):
            return nullcontext()
        self.report("importing")
        is_lazy = is_library_path(_importing_file())  # A library imports it, not the user.
        self._unfinished[get_ident()] = Import(
            name=name,
            has_failed=False,
            is_lazy=is_lazy,
            packages=[],
            variables_before=self._changed_variables(),
            variables_after=[],
            patches=self._patches(package_of(name), is_lazy=is_lazy),
        )
        return self

    def _may_share(self, name: str) -> bool:
        package = package_of(name)
        # A namespace, such as `google`, has no file, and also holds untested libraries.
        is_loaded = package in self._shared.by_module and bool(file_of(sys.modules.get(package)))
        is_tested = package in self._tested or is_loaded
        return is_tested or self._settings.shares_untested or name in PATCHING_MODULES

    def __enter__(self) -> None:
        pass

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        begun = self._unfinished.pop(get_ident())
        self._shared.tried.add(begun.name)
        if error_type is not None and not issubclass(error_type, ImportError):
            self.report("unshared")
            return
        packages = [name for name in begun.packages if file_of(sys.modules.get(name))]
        self._tested.update(packages)
        finished = begun._replace(
            has_failed=error_type is not None,
            packages=packages,
            variables_after=self._changed_variables(),
        )
        self.report("imported", finished)
        self._snapshot.update(with_contents=not begun.is_lazy)

    def _patches(self, package: str, *, is_lazy: bool) -> list[str]:
        """Returns the patches for an import, without most private ones, which libraries make."""
        self._replaced |= self._snapshot.replaced()
        if is_lazy:
            return sorted(filter(_is_public, self._replaced))
        self._modified |= self._snapshot.modified()
        changes = self._replaced | self._modified
        if package in sys.stdlib_module_names:  # Its private attributes are only caches.
            return sorted(filter(_is_public, changes))
        return sorted(name for name in changes if _is_public(name) or package_of(name) == package)

    def _changed_variables(self) -> list[str]:
        changes = self._first_variables.items() ^ dict(os.environb).items()
        return sorted({os.fsdecode(name) for name, _ in changes})


class _Unshared:
    """Reports the beginning and end of an import that each task runs itself."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report

    def __enter__(self) -> None:
        self._report("importing")

    def __exit__(self, *_: object) -> None:
        self._report("unshared")


def _is_public(attribute: str) -> bool:
    return not attribute.rpartition(".")[2].startswith("_")


def _is_library(name: str) -> bool:
    package = package_of(name)
    if package in sys.modules:
        spec = attributes_of(sys.modules[package]).get("__spec__")
    else:
        spec = PathFinder.find_spec(package)
    return spec is not None and not is_users(spec)


def _importing_file() -> str:
    """Returns the file of the code that has begun the current import."""
    for frame in calling_frames():
        path = frame.f_code.co_filename
        if path not in (__file__, MACHINERY_FILE) and not path.endswith("/importlib/__init__.py"):
            return path
    return ""
