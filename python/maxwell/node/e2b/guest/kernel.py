"""Runs the code of one context. `kernel_process` starts it, and describes the protocol."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from ipython_shell import Shell, flush_output

if TYPE_CHECKING:
    from collections.abc import Generator

EVENT_BYTES_MAX = 64 << 20


class Kernel:
    """Answers requests. An interrupt reaches only the user's code, and never splits an event."""

    def __init__(self, events: int) -> None:
        self._events = open(events, "wb")  # noqa: SIM115
        self._pid = os.getpid()
        self._lock = threading.RLock()
        # While it `_is_writing`, an interrupt only sets `_is_interrupted`, and `_emit` raises it.
        self._is_running = self._is_writing = self._is_interrupted = False
        self._shell = Shell.create(self._emit)

    def execute(self, code: str, env: dict[str, str], language: str) -> None:
        if language == "bash" and code.strip():
            code = f"get_ipython().run_cell_magic('bash', '', {code!r})"
        signal.signal(signal.SIGINT, self._interrupt)
        self._is_interrupted = False
        with _variables(env), suppress(KeyboardInterrupt):
            try:
                self._is_running = True
                count = self._shell.execution_count
                self._emit({"type": "number_of_executions", "execution_count": count})
                self._shell.run(code)
            finally:
                self._is_running = False
        flush_output()
        if os.getpid() != self._pid:  # The code forked, and this is the child.
            os._exit(0)
        self._write(b"")

    def _interrupt(self, _number: int, _frame: object) -> None:
        if self._is_writing:
            self._is_interrupted = True
        elif self._is_running:
            raise KeyboardInterrupt

    def _emit(self, event: dict[str, object]) -> None:
        if os.getpid() != self._pid:
            return
        line = json.dumps(event).encode()
        if len(line) > EVENT_BYTES_MAX:
            value = f"a result or error can have at most {EVENT_BYTES_MAX >> 20} MiB"
            self._emit({"type": "error", "name": "ResultTooLarge", "value": value, "traceback": ""})
            return
        flush_output()
        is_main = threading.current_thread() is threading.main_thread()
        with self._lock:
            if not self._is_running:
                return
            self._is_writing = is_main
            try:
                self._write(line)
            finally:
                self._is_writing = False
        if is_main and self._is_interrupted:
            self._is_interrupted = False
            raise KeyboardInterrupt

    def _write(self, line: bytes) -> None:
        with self._lock:
            self._events.writelines((line, b"\n"))
            self._events.flush()


@contextmanager
def _variables(env: dict[str, str]) -> Generator[None]:
    saved = {name: os.environ[name] for name in env if name in os.environ}
    os.environ.update(env)
    try:
        yield
    finally:
        for name in env:
            os.environ.pop(name, None)
        os.environ.update(saved)


def _prepare_imports() -> None:
    """Lets code import from its working directory instead of this one, as in a notebook."""
    here = os.path.dirname(os.path.abspath(__file__))
    for name in os.listdir(here):
        sys.modules.pop(name.removesuffix(".py"), None)
    sys.path[:] = [path for path in sys.path if path != os.path.realpath(here)]
    # The standard library comes first, so that a file such as `random.py` cannot break IPython.
    packages = (i for i, path in enumerate(sys.path) if path.endswith("-packages"))
    sys.path.insert(next(packages, len(sys.path)), "")


def main() -> None:
    requests, events = map(int, sys.argv[1:])
    del sys.argv[1:]
    for fd in (requests, events):
        os.set_inheritable(fd, False)
    sys.stdout, sys.stderr = (
        open(fd, "w", buffering=1, encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
        for fd in (1, 2)
    )
    os.environ.setdefault("MPLBACKEND", "module://matplotlib_inline.backend_inline")
    kernel = Kernel(events)
    _prepare_imports()
    with open(requests, "rb") as lines:
        for line in lines:
            kernel.execute(**json.loads(line))
    os._exit(0)  # The server is gone. Threads of the user must not keep the kernel alive.


if __name__ == "__main__":
    main()
