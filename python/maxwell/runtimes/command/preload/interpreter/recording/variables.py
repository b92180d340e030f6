"""Watches the environment variables that an import reads and sets.

A read becomes a check that the task has the same value, and a change is repeated in the task. The
shared process lacks the values of keys, columns and what the task sets, so reading one refuses the
import. A module that has listed all variables gets a *stand-in* instead, and is refused only if it
uses or keeps the stand-in. Reads collect in `_reads`, and become checks before each change and at
the end, so that a fork tests each value at the same point as the import read it.
"""

from __future__ import annotations

import gc
import marshal
import mmap
import os
import sys
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from ..libraries import file_of, is_native
from ..shared_imports import Event
from .record import Recording, is_harmless, library_frames

if TYPE_CHECKING:
    from collections.abc import Callable

_ENVIRON_TYPE: Final[Any] = type(os.environ)
_DATA: Final[dict[bytes, bytes]] = vars(os.environ)["_data"]
"""The contents of `os.environ`. Native code does not see a change that is made here."""
_CLIENT_SETTINGS: Final = ("_BASE", "_ENDPOINT", "_KEY", "_SECRET", "_TOKEN", "_URL")
"""Native code reads these for a request, not when it is loaded."""
_TEXT_METHODS: Final = (
    *("add", "bool", "contains", "eq", "float", "format", "fspath", "getattribute", "getitem"),
    *("hash", "int", "iter", "len", "radd", "repr"),
)
_SET_BY_IMPORTS: Final[set[str]] = set()  # Recorded imports set these, so the task did not.

Reads = dict[bytes, "bytes | bool | None"]
"""The value of each variable: None if it is unset, or True if only its presence matters."""


class VariableWatcher:
    """Refuses an import that depends on a value that the shared process does not have."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._set_by_task = set(recording.request.variables_before) - _SET_BY_IMPORTS
        self._unknown = {*recording.settings.withheld, *self._set_by_task}
        """The variables whose values only a task has. They are listed with empty placeholders."""
        self._reads: dict[str, Reads] = {}
        """By package, the reads since the last change."""
        self._names_read: set[str] = set()
        self._listing_modules: set[str] = set()  # Those that have iterated over `os.environ`.
        self._stand_ins = WeakValueDictionary[str, object]()
        self._mapped = _mapped_libraries()
        self._placeholders = {*map(os.fsencode, self._unknown)} - _DATA.keys()
        _DATA.update(dict.fromkeys(self._placeholders, b""))
        recording.finish.callback(self._finish)
        self._watch_environ()
        recording.after_module.append(self._after_module)
        if "dotenv.main" in sys.modules:
            self._after_module("dotenv")

    def _watch_environ(self) -> None:
        watcher = self

        class Environ(_ENVIRON_TYPE):
            def __getitem__(self, key: str) -> object:
                if (stand_in := watcher.on_read(os.fsdecode(key))) is not None:
                    return stand_in
                return _ENVIRON_TYPE.__getitem__(self, key)

            def __iter__(self) -> object:
                watcher.on_list()
                return _ENVIRON_TYPE.__iter__(self)

            def __contains__(self, key: str) -> bool:
                return watcher.on_test(os.fsdecode(key))

            def __setitem__(self, key: str, value: str) -> None:
                _ENVIRON_TYPE.__setitem__(self, key, value)
                watcher.on_change(os.fsdecode(key))

            def __delitem__(self, key: str) -> None:
                _ENVIRON_TYPE.__delitem__(self, key)
                watcher.on_change(os.fsdecode(key))

        for environ in (os.environ, os.environb):
            environ.__class__ = Environ
            self._recording.finish.callback(setattr, environ, "__class__", _ENVIRON_TYPE)

    def on_read(self, name: str) -> object:
        """Returns a stand-in for the value, or None if the import may have the value itself."""
        if not name.lower().endswith("_proxy") and is_harmless("variables"):
            return None
        if name in self._unknown:
            if self._recording.module not in self._listing_modules:
                self._refuse("reads", name)
            # Most likely, it passes over all variables to find those with its own prefix.
            stand_in = self._stand_ins.get(name)
            if stand_in is None:
                on_use = partial(self._refuse, "reads", name)
                stand_in = self._stand_ins[name] = _untouchable(on_use)
            return stand_in
        key = os.fsencode(name)
        self._names_read.add(name)
        self._reads.setdefault(self._recording.package, {})[key] = _DATA.get(key)
        return None

    def on_list(self) -> None:
        if not is_harmless("variables"):
            self._listing_modules.add(self._recording.module)
            names = {*_DATA, *map(os.fsencode, self._recording.request.variables_after)}
            self._recording.add("check", _check_names, names)

    def on_test(self, name: str) -> bool:
        key = os.fsencode(name)
        self._names_read.add(name)
        self._reads.setdefault(self._recording.package, {}).setdefault(key, key in _DATA or None)
        return key in _DATA

    def on_change(self, name: str) -> None:
        key = os.fsencode(name)
        _SET_BY_IMPORTS.add(name)
        self._unknown.discard(name)
        self._placeholders.discard(key)
        self._add_checks()
        self._recording.add("variables", _set_variable, key, _DATA.get(key))

    def _refuse(self, verb: str, name: str) -> None:
        if name in self._recording.settings.withheld:
            self._recording.refuse(f"{verb} {name}, which is secret or differs between tasks")
        self._recording.refuse(f"{verb} {name}, which the task sets; set it with --env instead")

    def _add_checks(self) -> None:
        for package, reads in self._reads.items():
            # A task would copy a page of memory for each object that it touches.
            check = partial(_check_variables, marshal.dumps(reads))
            self._recording.events.append(Event("check", package, check))
        self._reads.clear()

    def _after_module(self, name: str) -> None:
        if name == "dotenv" and hasattr(sys.modules[name], "load_dotenv"):
            self._recording.watch(sys.modules[name], "load_dotenv", self._defer_dotenv)
        elif is_native(sys.modules[name]) and name not in sys.stdlib_module_names:
            self._search_native_code(file_of(sys.modules[name]))

    def _defer_dotenv(self, load: Callable[..., object], *args: object, **kwargs: object) -> bool:
        """Leaves `.env` to each task, because it may hold keys."""
        self._add_checks()
        # The function searches for the file from its caller's directory.
        call = compile("load()", next(library_frames()).f_code.co_filename, "eval")
        self._recording.add("variables", eval, call, {"load": partial(load, *args, **kwargs)})
        return False

    def _search_native_code(self, module_path: str) -> None:
        """Native code reads variables unobserved, but has to contain their names."""
        suspects = self._unknown | (set(self._recording.request.variables_after) - _SET_BY_IMPORTS)
        names = [
            name
            for name in sorted(suspects)
            if "_" in name
            and not name.startswith("MAXWELL_")
            and not name.endswith(_CLIENT_SETTINGS)
        ]
        if not names:
            return
        mapped = _mapped_libraries()
        for path in {module_path, *(mapped - self._mapped)}:
            for name in _names_in_file(path, names):
                self._refuse("may read", name)
        self._mapped = mapped

    def _finish(self) -> None:
        if self._stand_ins:
            gc.collect()
        for name in sorted(self._stand_ins):
            self._refuse("keeps", name)
        # The task's import set these, but this one did not, because `load_dotenv` is deferred.
        from_dotenv = set(self._recording.request.variables_after) - _SET_BY_IMPORTS - self._unknown
        for name in sorted(from_dotenv & self._names_read):
            self._refuse("reads", name)
        self._add_checks()
        for key in self._placeholders:
            del _DATA[key]


def _untouchable(on_use: Callable[[], None]) -> object:
    """Returns an object that reports any attempt to use it as text."""

    def method(*_: object) -> None:
        on_use()

    return type("Untouchable", (), {f"__{name}__": method for name in _TEXT_METHODS})()


def _mapped_libraries() -> set[str]:
    with open("/proc/self/maps", "rb") as maps:
        lines = [line for line in maps if b" r-xp " in line and b"/" in line]
    return {os.fsdecode(line[line.index(b"/") : -1]) for line in lines}


def _names_in_file(path: str, names: list[str]) -> list[str]:
    with (
        suppress(OSError, ValueError),
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as code,
    ):
        return [name for name in names if code.find(os.fsencode(name)) >= 0]
    return []


def _check_variables(packed: bytes) -> str:
    reads: Reads = marshal.loads(packed)  # noqa: S302 - this process wrote it
    for key, expected in reads.items():
        is_same = key in _DATA if expected is True else _DATA.get(key) == expected
        if not is_same:
            return f"reads {os.fsdecode(key)}, which the task has changed"
    return ""


def _check_names(names: set[bytes]) -> str:
    added = _DATA.keys() - names
    return f"may read {os.fsdecode(min(added))}, which the task has set" if added else ""


def _set_variable(key: bytes, value: bytes | None) -> None:
    if value is None:
        os.environb.pop(key, None)
    else:
        os.environb[key] = value
