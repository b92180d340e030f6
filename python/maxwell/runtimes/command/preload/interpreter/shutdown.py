"""Ends a task as its interpreter would.

A full shutdown frees every object, for which a fork has to copy nearly all shared memory. It takes
place only if it could have a visible effect: a file is still open, or an object has a finalizer,
even after the task's own modules have been freed.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import os
import stat
import sys
import weakref
from contextlib import suppress
from types import AsyncGeneratorType, CoroutineType, GeneratorType, ModuleType
from typing import Any, Final, NoReturn

from .known_libraries import QUIET_FINALIZERS, is_among
from .libraries import attributes_of, is_users
from .system import LIBC, open_descriptors

_INTERRUPTED: Final = -1
"""The `exit_code_of` a `KeyboardInterrupt`, after which the interpreter ends with SIGINT."""
_FRAMES: Final[dict[type, str]] = {
    AsyncGeneratorType: "ag_frame",
    CoroutineType: "cr_frame",
    GeneratorType: "gi_frame",
}


def exit_code_of(error: BaseException) -> int:
    """Reports the exception that has ended a program, without the frame that caught it."""
    if isinstance(error, SystemExit):
        if error.code is None or isinstance(error.code, int):
            return (error.code or 0) & 0xFF
        _flush_streams()
        print(error.code, file=sys.stderr)  # noqa: T201
        return 1
    _flush_streams()
    error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
    sys.last_type, sys.last_value, sys.last_traceback = type(error), error, error.__traceback__
    sys.excepthook(type(error), error, error.__traceback__)
    return _INTERRUPTED if type(error) is KeyboardInterrupt else 1


def shut_down(code: int, *, has_shared_finalizers: bool) -> NoReturn:
    """Waits for threads, runs the exit handlers and exits."""
    if code == _INTERRUPTED:
        sys.excepthook = lambda _type, _error, _traceback: None  # It has been reported.
        raise KeyboardInterrupt
    _flush_streams()
    if threading := sys.modules.get("threading"):
        threading._shutdown()
    atexit._run_exitfuncs()  # pyright: ignore[reportPrivateUsage]
    needs_teardown = has_shared_finalizers
    if not needs_teardown and _has_unfinished_work():
        # A finalizer may wait for a daemon thread, which only the full shutdown would end.
        is_alone = len(sys._current_frames()) == 1  # pyright: ignore[reportPrivateUsage]
        if is_alone:
            _free_own_modules()
        needs_teardown = not is_alone or _has_unfinished_work()
    if needs_teardown or not _flush_streams():
        gc.unfreeze()
        sys.exit(code)
    LIBC.fflush(None)
    os._exit(code)


def _has_unfinished_work() -> bool:
    return _has_open_file() or has_finalizers()


def _free_own_modules() -> None:
    """Takes the first steps of the interpreter's shutdown, but only for the user's code."""
    modules: dict[str, Any] = sys.modules
    own = {
        name: weakref.ref(module)
        for name, module in modules.copy().items()
        if type(module) is ModuleType and _is_own(module)
    }
    _unfreeze(modules.get("__main__"))
    gc.collect()  # It also puts each file before its buffer, which must be closed later.
    modules.update(dict.fromkeys(own))  # Drops the references, so that the modules can be freed.
    gc.collect()
    modules.update({name: survivor() for name, survivor in own.items()})


def _is_own(module: ModuleType) -> bool:
    attributes = attributes_of(module)
    return attributes.get("__name__") == "__main__" or is_users(attributes.get("__spec__"))


def _unfreeze(module: object) -> None:
    """Lets the collector free a module of the shared process. `gc.unfreeze` affects all objects."""
    if type(module) is ModuleType:
        for one in map(ctypes.py_object, (module, vars(module))):
            LIBC.PyObject_GC_UnTrack(one)
            LIBC.PyObject_GC_Track(one)


def _flush_streams() -> bool:
    """Returns whether it succeeded. The interpreter's own shutdown reports a failure."""
    try:
        for stream in (sys.stderr, sys.stdout, sys.__stderr__, sys.__stdout__):
            if stream is not None:
                stream.flush()
    except Exception:
        return False
    return True


def _has_open_file() -> bool:
    """Native objects, such as SQLite's connections, complete their files when they are freed."""
    try:
        return any(stat.S_ISREG(os.fstat(one).st_mode) for one in open_descriptors() - {0, 1, 2})
    except OSError:
        return True


def has_finalizers() -> bool:
    """Returns whether freeing the objects since the last `gc.freeze` could have an effect."""
    objects: list[object] = gc.get_objects()
    kinds = {id(kind): kind for kind in map(type, objects)}
    try:
        finalized = {key for key, kind in kinds.items() if _has_finalizer(kind)}
        return any(_is_unfinished(one) for one in objects if id(type(one)) in finalized)
    except Exception:  # An object may be half built, or a proxy.
        return True


def _has_finalizer(kind: type) -> bool:
    for base in kind.__mro__:
        if "__del__" in vars(base):
            return not is_among(base.__module__, QUIET_FINALIZERS)
    return False


def _has_started(generator: Any) -> bool:  # noqa: ANN401
    return getattr(generator, "gi_suspended", generator.gi_frame.f_lasti >= 0)


def _is_unfinished(value: Any) -> bool:  # noqa: ANN401
    kind = value.__class__
    if kind in _FRAMES:
        frame = getattr(value, _FRAMES[kind])
        if frame is None or (kind is GeneratorType and not _has_started(value)):
            return False
        return not is_among(frame.f_globals.get("__name__", ""), QUIET_FINALIZERS)
    if kind in (io.BytesIO, io.StringIO, io.BufferedReader, io.FileIO):  # They hold no output back.
        return False
    if isinstance(value, io.IOBase):
        with suppress(ValueError):  # It has been detached.
            return not value.closed
        return False
    if kind.__module__ == "_asyncio":  # A future logs a lost error, and a task that it is pending.
        return value._log_traceback or (kind.__name__ == "Task" and not value.done())
    if kind.__module__ == "subprocess":
        return value.returncode is None
    return True
