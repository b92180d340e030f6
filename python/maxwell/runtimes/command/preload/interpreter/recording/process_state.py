"""Watches what an import prints, registers and changes for the whole process."""

from __future__ import annotations

import atexit
import os
import signal
import stat
import sys
import time
import warnings
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ..import_hook import calling_frames
from ..known_libraries import OPTIONAL_THREADS, SHORT_THREADS, SIGNAL_SOCKET_OWNERS
from ..libraries import package_of
from ..system import LIBC, open_descriptors
from .record import Recording, library_frames, module_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

IMPORTER_FILE: Final = "<task>"
"""The file name of the statement that stands in for the task's import."""
_THREAD_WAIT_S: Final = 30.0
_THREAD_EXIT_CHECKS: Final = 50
_STREAMS: Final = {1: "stdout", 2: "stderr"}


class ProcessWatcher:
    """Defers an import's effects to each task, or refuses those that cannot be deferred.

    Output, warnings, exit and fork handlers, and changes to `sys.path` and the warning filters are
    deferred. Threads, open files and changes to `_process_state` are refused. Any use of a standard
    stream shows as a change of its offset, so the streams must be files, and stdin not empty.
    """

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        self._directory = os.getcwd()
        self._descriptors = open_descriptors()
        self._state = _process_state()
        self._search_path = list(sys.path)
        self._filters = list(warnings.filters)
        recording.finish.callback(self._finish)
        recording.at_boundary.append(self._take_effects)
        recording.watch(atexit, "register", self._defer_exit_handler)
        recording.watch(os, "register_at_fork", self._defer_fork_handlers)
        recording.watch(warnings, "showwarning", self._defer_warning)

    def _new_caller(self) -> str | None:
        """Returns the package that registers a handler, or None if an earlier import loaded it.

        An older module like `weakref` registers only once for all its users, so that cannot wait.
        """
        module = next(map(module_of, library_frames()), self._recording.module)
        return None if module in self._recording.older_modules else package_of(module)

    def _defer_exit_handler(
        self, register: Callable[..., object], handler: object, /, *args: object, **kwargs: object
    ) -> object:
        if (package := self._new_caller()) is None:
            return register(handler, *args, **kwargs)
        self._recording.add_effect(package, partial(register, handler, *args, **kwargs))
        return handler

    def _defer_fork_handlers(
        self, register: Callable[..., object], **handlers: Callable[[], object]
    ) -> None:
        """Tells a library of the fork only once the task is set up, and has imported it."""
        if (package := self._new_caller()) is None:
            register(**handlers)
        else:
            self._recording.add_effect(package, partial(_announce_fork, handlers))

    def _defer_warning(
        self,
        _show: object,
        message: Warning,
        category: type[Warning],
        path: str,
        line: int,
        *_: object,
    ) -> None:
        if path == IMPORTER_FILE:
            self._recording.refuse("warns the code that imports it")
        modules = (module_of(f) for f in calling_frames() if f.f_code.co_filename == path)
        module = next(modules, path)
        self._take_effects()
        self._recording.add("effect", warnings.warn_explicit, message, category, path, line, module)

    def _take_effects(self) -> None:
        """Records the output, search path entries and warning filters since the last call."""
        if sys.path != self._search_path:
            changes = _changes(self._search_path, sys.path)
            self._recording.add("effect", _change_search_path, changes, self._directory)
            self._search_path = list(sys.path)
        if warnings.filters != self._filters:
            changes = _changes(self._filters, warnings.filters)
            self._recording.add("effect", _change_filters, changes)
            self._filters = list(warnings.filters)
        for descriptor, name in _STREAMS.items():
            stream = getattr(sys, f"__{name}__")
            flushed = _take_contents(descriptor)
            stream.flush()
            buffered = _take_contents(descriptor)
            if flushed or buffered:
                texts = (data.decode(stream.encoding, "replace") for data in (flushed, buffered))
                self._recording.add("effect", _print, name, *texts)

    def wait_for_threads(self) -> None:
        threading = sys.modules.get("threading")
        for thread in threading.enumerate() if threading else ():
            if thread.name in SHORT_THREADS:
                thread.join(_THREAD_WAIT_S)

    def _are_signal_sockets(self, descriptors: set[int]) -> bool:
        new_modules = sys.modules.keys() - self._recording.older_modules
        if len(descriptors) != 2 or new_modules.isdisjoint(SIGNAL_SOCKET_OWNERS):
            return False
        return all(stat.S_ISSOCK(os.fstat(descriptor).st_mode) for descriptor in descriptors)

    def _finish(self) -> None:
        self._take_effects()
        if has_threads():
            self._recording.refuse("starts a thread")
        opened = open_descriptors() - self._descriptors
        if opened and not self._are_signal_sockets(opened):
            self._recording.refuse("keeps a file or connection open")
        for deed, value in _process_state().items():
            if value != self._state[deed]:
                self._recording.refuse(deed)


def _announce_fork(handlers: dict[str, Callable[[], object]]) -> None:
    for handler in filter(None, map(handlers.get, ("before", "after_in_child"))):
        with suppress(Exception):  # `os.fork` ignores their errors too.
            handler()
    os.register_at_fork(**handlers)


def has_threads() -> bool:
    """Returns whether a fork would lose a thread. OpenBLAS ends its own when a process forks."""
    if _thread_count() == 1:
        return False
    if (pid := LIBC.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    for _ in range(_THREAD_EXIT_CHECKS):  # Linux lists a joined thread a little longer.
        if _thread_count() == 1:
            return False
        time.sleep(0.01)
    return True


def _thread_count() -> int:
    count = 0
    for thread in os.listdir("/proc/self/task"):
        with suppress(OSError), open(f"/proc/self/task/{thread}/comm", "rb") as name:
            count += os.fsdecode(name.read().strip()) not in OPTIONAL_THREADS
    return count


def _process_state() -> dict[str, object]:
    """Returns the values that an import must not change, by the description of a change."""
    logging = sys.modules.get("logging")
    has_root_logger = logging and (logging.root.handlers or logging.root.level != logging.WARNING)
    return {
        "reads standard input": os.lseek(0, 0, os.SEEK_CUR),
        "replaces a standard stream": (sys.stdin, sys.stdout, sys.stderr),
        "configures the root logger": bool(has_root_logger),
        "handles a signal": [*map(signal.getsignal, signal.valid_signals())],
        "sets a timer": signal.getitimer(signal.ITIMER_REAL),
    }


def _take_contents(descriptor: int) -> bytes:
    size = os.lseek(descriptor, 0, os.SEEK_CUR)
    if not size:
        return b""
    os.lseek(descriptor, 0, os.SEEK_SET)
    return os.pread(descriptor, size, 0)


def _print(stream_name: str, flushed: str, buffered: str) -> None:
    stream = getattr(sys, stream_name)
    if flushed:
        stream.write(flushed)
        stream.flush()
    stream.write(buffered)


class _Changes(NamedTuple):
    """The items that a list has gained before its old ones and elsewhere, and has lost."""

    first: list[Any]
    last: list[Any]
    removed: list[Any]

    def apply(self, items: list[Any]) -> None:
        for item in self.removed:
            with suppress(ValueError):
                items.remove(item)
        items[:] = [*self.first, *items, *self.last]


def _changes(before: Sequence[Any], after: Sequence[Any]) -> _Changes:
    first = list(takewhile(lambda item: item not in before, after))
    last = [item for item in after[len(first) :] if item not in before]
    return _Changes(first, last, [item for item in before if item not in after])


def _change_search_path(changes: _Changes, shared_directory: str) -> None:
    def in_task(paths: list[str]) -> list[str]:
        return [os.getcwd() if path == shared_directory else path for path in paths]

    _Changes(*map(in_task, changes)).apply(sys.path)


def _change_filters(changes: _Changes) -> None:
    changes.apply(vars(warnings)["filters"])
    vars(warnings)["_filters_mutated"]()
