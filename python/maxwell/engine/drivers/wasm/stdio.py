"""Relays the standard streams of a single-guest run on background threads.

A terminal or pipe can block indefinitely, which must not delay rent, deadlines or Ctrl-C. Under
backpressure, cells buffer the guest's output and eventually block the guest. Input is read only on
demand, so unread input remains for the next program.

A cell cannot do this I/O itself. It must not block, because it runs other guests, and making an
inherited descriptor non-blocking would affect the shell. It also has its own session, so reading
the terminal would bypass job control.

Standard output and standard error share one bounded queue, which preserves their order. A full
queue does not block exit and billing messages. In deterministic mode, virtual time pauses for I/O,
so guests cannot observe its timing.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final, TextIO

from maxwell.util import fdio
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import JobRequest
    from maxwell.engine.core.temp_dirs import WorkDir
    from maxwell.engine.core.worker_protocol import Message

RELAY_BYTES: Final = 64 << 10
"""Input chunk size; matches `RELAY_BYTES_MAX` in the kernel's `wasi/input.rs`."""
HIGH_WATERMARK_BYTES: Final = 1 << 20
"""High watermark of pending output, at which cells stop forwarding it."""
LOW_WATERMARK_BYTES: Final = 256 << 10
"""Low watermark of pending output, below which cells resume forwarding it."""

_STREAMS: Final = {"stdout": 1, "stderr": 2}


class GuestStreams:
    """Connects a Wasm guest to this process's standard input, output and error.

    Args:
        stdout: the destination of the guest's standard output; None discards it.
        stderr: the destination of the guest's standard error; None discards it.
        stdin: the descriptor that supplies the guest's standard input.
    """

    def __init__(self, stdout: TextIO | None, stderr: TextIO | None, *, stdin: int = 0) -> None:
        self._targets = {"stdout": _writer(stdout), "stderr": _writer(stderr)}
        self._terminals = {
            name
            for name, stream in (("stdout", stdout), ("stderr", stderr))
            if stream is not None and stream.isatty()
        }
        self._stdin = stdin
        self._queue: SimpleQueue[tuple[str, bytes] | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._pending_bytes = 0
        self._is_throttled = False
        self._broken_streams: list[str] = []
        self._threads: dict[str, threading.Thread] = {}
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_reader.setblocking(False)
        self._wakeup_writer.setblocking(False)
        self._stdin_socket, self.relay = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        """`relay` becomes the standard input of the cells."""
        self.failures: dict[str, OSError] = {}
        """Write errors by stream name."""
        self.read_failure: OSError | None = None
        """The error that interrupted standard input, if any."""

    def input(self) -> Message:
        """Starts the input thread and returns the stdin settings for the spawn message."""
        self._ensure_thread("stdin", self._relay_stdin)
        return {"relay": {"terminal": os.isatty(self._stdin)}}

    def write(self, stream: str, data: bytes) -> None:
        """Queues guest output without blocking."""
        self._ensure_thread("output", self._relay_output)
        with self._lock:
            self._pending_bytes += len(data)
        self._queue.put((stream, data))

    # Interface for the event loop.

    def fileno(self) -> int:
        """Returns a descriptor that is readable when `pending_messages` should be called."""
        return self._wakeup_reader.fileno()

    def pending_messages(self) -> list[Message]:
        """Returns pending flow-control and closed-stream messages for the worker processes."""
        with suppress(BlockingIOError):
            self._wakeup_reader.recv(4096)
        with self._lock:
            limit = LOW_WATERMARK_BYTES if self._is_throttled else HIGH_WATERMARK_BYTES
            throttled, broken = self._pending_bytes >= limit, self._broken_streams
            self._broken_streams = []
        messages: list[Message] = [{"op": "unread", "stream": _STREAMS[name]} for name in broken]
        if throttled != self._is_throttled:
            self._is_throttled = throttled
            messages.append({"op": "hold", "on": throttled})
        return messages

    def wait_for_drain(self, *, is_cancelled: Callable[[], bool]) -> None:
        """Blocks until pending output is below the high watermark. Virtual time is paused."""
        while self._pending_bytes >= HIGH_WATERMARK_BYTES and not is_cancelled():
            fdio.wait_readable(self._wakeup_reader.fileno(), timeout_s=0.1)
            with suppress(BlockingIOError):
                self._wakeup_reader.recv(4096)

    def close_stdin(self) -> None:
        """Sends EOF on the guest's standard input."""
        with suppress(OSError):
            self._stdin_socket.shutdown(socket.SHUT_RDWR)

    def close(self, *, timeout_s: float | None = None) -> int:
        """Drains pending output, until any timeout or Ctrl-C; returns the bytes left unwritten."""
        self.close_stdin()
        self._queue.put(None)
        deadline = None if timeout_s is None else SYSTEM_CLOCK.monotonic_s() + timeout_s
        writer = self._threads.get("output")
        with suppress(KeyboardInterrupt):
            while writer is not None and writer.is_alive():
                if deadline is not None and SYSTEM_CLOCK.monotonic_s() >= deadline:
                    break
                writer.join(0.05)
        for endpoint in (self._stdin_socket, self.relay, self._wakeup_reader, self._wakeup_writer):
            endpoint.close()
        return self._pending_bytes

    # I/O threads. They are daemon threads, so a blocked one does not prevent exit.

    def _ensure_thread(self, name: str, work: Callable[[], None]) -> None:
        if name not in self._threads:
            self._threads[name] = threading.Thread(target=work, name=name, daemon=True)
            self._threads[name].start()

    def _relay_stdin(self) -> None:
        with suppress(OSError):
            while self._stdin_socket.recv(1):  # A cell sends one byte to ask for a chunk.
                try:
                    data = fdio.read(self._stdin, RELAY_BYTES)
                except OSError as error:
                    data = b""
                    # Treat a closed stdin as empty.
                    if error.errno != errno.EBADF:
                        self.read_failure = error
                if not data:
                    self._stdin_socket.shutdown(socket.SHUT_RDWR)
                    return
                self._stdin_socket.send(data)

    def _relay_output(self) -> None:
        unterminated = ""  # The stream of the last write, if that did not end its line.
        while (item := self._queue.get()) is not None:
            stream, data = item
            if stream not in self.failures:
                try:
                    self._targets[stream](data)
                    unterminated = "" if data.endswith(b"\n") else stream
                except OSError as error:
                    self.failures[stream] = error
                    with self._lock:
                        self._broken_streams.append(stream)
            with self._lock:
                before = self._pending_bytes
                self._pending_bytes -= len(data)
                should_wake = self._pending_bytes < LOW_WATERMARK_BYTES <= before or bool(
                    self._broken_streams
                )
            if should_wake:
                with suppress(OSError):  # The socket is full or closed.
                    self._wakeup_writer.send(b"!")
        if unterminated in self._terminals:
            # Start subsequent terminal output on a new line.
            with suppress(OSError):
                self._targets[unterminated](b"\n")


def standard_input(
    process: JobRequest, streams: GuestStreams | None, work_dir: WorkDir
) -> Message | None:
    """Returns the stdin settings for a spawn message, or None for no input.

    Inline input data is written to a temporary file in `work_dir`.
    """
    path = process.stdin
    if process.stdin_data is not None:
        path = work_dir.directory / f"{process.name}.stdin"
        path.write_bytes(process.stdin_data)
    if path is not None:
        return {"file": work_dir.utf8_path(path)}
    return None if streams is None else streams.input()


def _writer(stream: TextIO | None) -> Callable[[bytes], object]:
    """Returns a write function that bypasses Python's buffer, which threads must not share."""
    if stream is None:
        return len
    stream.flush()
    try:
        descriptor = stream.fileno()
    except OSError, ValueError:
        return stream.buffer.write
    return partial(fdio.write_all, descriptor)
