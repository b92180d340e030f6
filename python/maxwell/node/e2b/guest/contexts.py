"""Runs the executions of a context in order, and replaces its kernel when that ends.

A *context* is one notebook's state. Its *kernel* is the IPython process that runs its code.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from kernel_process import KernelProcess

if TYPE_CHECKING:
    from messages import EventStream


class _Execution(NamedTuple):
    request: dict[str, object]
    stream: EventStream
    done: threading.Event


class Context:
    """A queue of executions, and a thread that runs them in a kernel that starts on first use."""

    def __init__(self, context_id: str, language: str, cwd: str) -> None:
        self.id = context_id
        self._language = language
        self._cwd = cwd
        self._lock = threading.Lock()
        self._queue: deque[_Execution] = deque()
        self._kernel: KernelProcess | None = None
        self._is_closed = False
        # The pipe has one byte for each queued execution, and ends when the context is closed.
        self._queued_reader, self._queued_writer = os.pipe()
        threading.Thread(target=self._serve, daemon=True).start()

    def describe(self) -> dict[str, str]:
        return {"id": self.id, "language": self._language, "cwd": self._cwd}

    def execute(self, code: str, env: dict[str, str], stream: EventStream) -> None:
        """Returns when the code has run, after all that was queued before it."""
        done = threading.Event()
        request: dict[str, object] = {"code": code, "env": env, "language": self._language}
        with self._lock:
            if self._is_closed:
                _send_removed(stream)
                return
            self._queue.append(_Execution(request, stream, done))
            os.write(self._queued_writer, b".")
        done.wait()

    def restart(self) -> None:
        with self._lock:
            if self._kernel is not None:
                self._kernel.kill("was restarted", is_requested=True)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            os.close(self._queued_writer)
            if self._kernel is not None:
                self._kernel.kill("was removed with its context", is_requested=True)

    def _serve(self) -> None:
        while True:
            if self._kernel is not None:
                self._kernel.discard_output_until(self._queued_reader)
            if not os.read(self._queued_reader, 1):
                break
            request, stream, done = self._queue.popleft()
            try:
                if not stream.has_left():
                    self._run(request, stream)
            except (OSError, MemoryError) as error:
                self._drop_kernel()
                stream.send_error("KernelError", f"cannot run the kernel: {error!r}")
            finally:
                done.set()
        self._drop_kernel()
        os.close(self._queued_reader)

    def _run(self, request: dict[str, object], stream: EventStream) -> None:
        if self._kernel is not None and self._kernel.is_end_requested:
            self._drop_kernel()
        with self._lock:
            if self._is_closed:
                _send_removed(stream)
                return
            kernel = self._kernel = self._kernel or KernelProcess(self._cwd)
        # If the client has left, the kernel is kept so that the next one learns of the loss.
        if not kernel.execute(request, stream, lambda: bool(self._queue)) and not stream.has_left():
            self._drop_kernel()
            stream.send_error(
                "KernelDied",
                f"the kernel {kernel.describe_end()}. The context's state is lost, and the next "
                "call starts a new kernel.",
            )

    def _drop_kernel(self) -> None:
        with self._lock:
            kernel, self._kernel = self._kernel, None
        if kernel is not None:
            with suppress(OSError):
                kernel.close()


def _send_removed(stream: EventStream) -> None:
    stream.send_error("ContextRemoved", "the context was removed before the code could run")
