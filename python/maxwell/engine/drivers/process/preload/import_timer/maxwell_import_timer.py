"""Measures the CPU time that a task spends importing installed libraries.

It runs in the task's interpreter, and uses only modules that Python has loaded at start-up.

`importlib` holds a lock during each import, so the lock's context manager sees where it starts and
ends. Unlike a replaced `__import__`, that adds no frame to tracebacks or to the origin of warnings.
"""

import _thread
import os
import sys
import time

REPORT_STEP_NS = 5_000_000
"""The growth of the total that is reported. A task may be killed, so none waits for the exit."""


class ImportTimer:
    """Sums the outermost imports of libraries, and keeps the total in a file, in nanoseconds."""

    def __init__(self, report_path: str) -> None:
        self._report_path = report_path
        self._pid = os.getpid()
        self._by_thread_ns: dict[int, int] = {}
        self._reported_ns = 0
        # The task may patch these, as gevent and freezegun do.
        self._thread_id = _thread.get_ident
        self._thread_time_ns = time.thread_time_ns

    def begin(self) -> int:
        """Returns the CPU time that this thread has used for anything but finished imports."""
        return self._thread_time_ns() - self._by_thread_ns.get(self._thread_id(), 0)

    def end(self, name: str, other_ns: int) -> None:
        """Counts all CPU time since `begin` returned `other_ns`, if the module is a library's."""
        if not _is_installed(name):
            return
        self._by_thread_ns[self._thread_id()] = self._thread_time_ns() - other_ns
        total_ns = sum(self._by_thread_ns.values())
        if total_ns - self._reported_ns >= REPORT_STEP_NS and os.getpid() == self._pid:
            self._reported_ns = total_ns
            self._report(total_ns)

    def _report(self, total_ns: int) -> None:
        try:
            descriptor = os.open(self._report_path, os.O_WRONLY)
            try:
                os.write(descriptor, b"%d" % total_ns)
            finally:
                os.close(descriptor)
        except OSError:
            pass  # A hint is no reason to disturb the task.


def _is_installed(name: str) -> bool:
    try:  # A plain attribute access would run the code of a lazy module.
        path = object.__getattribute__(sys.modules.get(name), "__dict__").get("__file__")
    except AttributeError:
        return False
    return isinstance(path, str) and ("/site-packages/" in path or "/dist-packages/" in path)


def install(report_path: str) -> None:
    """Starts timing, unless this interpreter imports modules in another way."""
    manager = getattr(sys.modules.get("_frozen_importlib"), "_ModuleLockManager", None)
    if manager is None:
        return
    timer = ImportTimer(report_path)

    class TimedLockManager:
        def __init__(self, name: str) -> None:
            self._name = name
            self._manager = manager(name)
            self._other_ns = timer.begin()

        def __enter__(self) -> object:
            return self._manager.__enter__()

        def __exit__(self, *error: object) -> None:
            self._manager.__exit__(*error)
            timer.end(self._name, self._other_ns)

    vars(sys.modules["_frozen_importlib"])["_ModuleLockManager"] = TimedLockManager
