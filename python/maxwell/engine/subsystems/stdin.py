"""Streams standard input from daemon clients to their processes.

A Wasm guest requests input over a dedicated socket; a command reads a pipe. Input is buffered until
it is read, with backpressure on the client.
"""

from __future__ import annotations

import os
import selectors
import socket
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.subsystem_interface import Subsystem

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry

MESSAGE_BYTES_MAX: Final = 64 << 10
"""Maximum input chunk size; matches `RELAY_BYTES_MAX` in the kernel's `wasi/input.rs`."""
BUFFER_BYTES_MAX: Final = 1 << 20
"""Amount of unread input above which the client is blocked."""


class _StdinStream:
    """The stdin buffer and connections of one process."""

    def __init__(self, listener: socket.socket, path: Path) -> None:
        self.listener = listener
        self.path = path
        self.guest: socket.socket | None = None
        self.pipe: int | None = None
        """The write end of a command's stdin pipe."""
        self.chunks: deque[bytes] = deque()
        self.buffered_bytes = 0
        self.read_pending = False  # Whether the guest has asked for a chunk and awaits it.
        self.at_eof = False
        self.blocked_writes: list[int] = []
        """IDs of the write requests to acknowledge once the buffer drains."""


class StdinSubsystem(Subsystem):
    """Buffers client input and forwards it. The guests' sockets are in the private `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._selector = selectors.EpollSelector()
        self._inputs: dict[int, _StdinStream] = {}
        self._unblocked: list[int] = []

    @property
    def poll_fd(self) -> int | None:
        """Readable when a guest requests input or a command's pipe has space."""
        return self._selector.fileno()

    def open(self, entry: ProcessEntry) -> None:
        """Creates a process's stdin socket. Call this before starting the process."""
        path = self._directory / f"stdin-{entry.number}"
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.setblocking(False)
        listener.bind(str(path))
        listener.listen(1)
        self._inputs[entry.number] = stream = _StdinStream(listener, path)
        self._selector.register(listener, selectors.EVENT_READ, stream)

    def socket_path(self, entry: ProcessEntry) -> Path | None:
        """Returns the path of a process's input socket, or None if no client is attached."""
        stream = self._inputs.get(entry.number)
        return None if stream is None else stream.path

    def open_pipe(self, entry: ProcessEntry) -> int:
        """Creates a command's stdin pipe with any buffered input, and returns its read end."""
        stream = self._inputs[entry.number]
        reader, stream.pipe = os.pipe()
        os.set_blocking(stream.pipe, False)
        self._write(stream)
        return reader

    def write(
        self, entry: ProcessEntry, data: bytes, *, is_last: bool, request_number: int
    ) -> bool | None:
        """Buffers input from a client.

        Returns:
            True if the client may send more. False if it must wait until `take_unblocked` returns
                the request ID. None if the process does not accept client input.
        """
        stream = self._inputs.get(entry.number)
        if stream is None:
            return None
        for start in range(0, len(data), MESSAGE_BYTES_MAX):
            stream.chunks.append(data[start : start + MESSAGE_BYTES_MAX])
        stream.buffered_bytes += len(data)
        stream.at_eof |= is_last
        self._write(stream)
        if stream.buffered_bytes <= BUFFER_BYTES_MAX:
            return True
        stream.blocked_writes.append(request_number)
        return False

    def take_unblocked(self) -> list[int]:
        """Returns the IDs of blocked write requests that can now be acknowledged."""
        unblocked, self._unblocked = self._unblocked, []
        return unblocked

    def poll(self) -> None:
        """Serves guests' read requests and fills writable pipes."""
        if not self._inputs:
            return
        for key, _ in self._selector.select(0):
            stream: _StdinStream = key.data
            if key.fileobj is stream.listener:
                self._accept(stream)
            elif stream.guest is not None and key.fileobj is stream.guest:
                self._read_request(stream)
            self._write(stream)

    def _accept(self, stream: _StdinStream) -> None:
        with suppress(OSError):
            guest, _ = stream.listener.accept()
            if stream.guest is not None:
                # A migrated guest reconnects from its new cell.
                self._close_socket(stream.guest)
            stream.guest, stream.read_pending = guest, False
            guest.setblocking(False)
            self._selector.register(guest, selectors.EVENT_READ, stream)

    def _read_request(self, stream: _StdinStream) -> None:
        assert stream.guest is not None
        try:
            request = stream.guest.recv(64)
        except BlockingIOError:
            return
        except OSError:
            request = b""
        if request:
            stream.read_pending = True
        else:
            self._close_socket(stream.guest)
            stream.guest = None

    def _write(self, stream: _StdinStream) -> None:
        if stream.pipe is not None:
            self._write_pipe(stream, stream.pipe)
        elif stream.guest is not None and stream.read_pending:
            with suppress(OSError):
                if stream.chunks:
                    stream.guest.send(stream.chunks[0])
                    stream.buffered_bytes -= len(stream.chunks.popleft())
                    stream.read_pending = False
                elif stream.at_eof:
                    stream.guest.shutdown(socket.SHUT_RDWR)
                    stream.read_pending = False
        if stream.buffered_bytes <= BUFFER_BYTES_MAX:
            self._unblocked += stream.blocked_writes
            stream.blocked_writes.clear()

    def _write_pipe(self, stream: _StdinStream, pipe: int) -> None:
        is_full = False
        try:
            while stream.chunks and not is_full:
                sent = os.write(pipe, stream.chunks[0])
                stream.buffered_bytes -= sent
                rest = stream.chunks.popleft()[sent:]
                if rest:
                    stream.chunks.appendleft(rest)
                    is_full = True
        except BlockingIOError:
            is_full = True
        except OSError:
            # The reader has closed the pipe, so discard the input.
            stream.chunks.clear()
            stream.buffered_bytes = 0
        is_watched = pipe in self._selector.get_map()
        if is_full and not is_watched:
            self._selector.register(pipe, selectors.EVENT_WRITE, stream)
        elif is_watched and not is_full:
            self._selector.unregister(pipe)
        if stream.at_eof and not stream.chunks:
            os.close(pipe)
            stream.pipe = None

    def _close_socket(self, stream: socket.socket) -> None:
        with suppress(KeyError, ValueError):
            self._selector.unregister(stream)
        stream.close()

    def forget(self, entry: ProcessEntry) -> None:
        """Closes an exited process's stdin and unblocks any waiting clients."""
        stream = self._inputs.pop(entry.number, None)
        if stream is None:
            return
        self._unblocked += stream.blocked_writes
        for connection in (stream.listener, stream.guest):
            if connection is not None:
                self._close_socket(connection)
        if stream.pipe is not None:
            with suppress(KeyError):
                self._selector.unregister(stream.pipe)
            os.close(stream.pipe)
        with suppress(OSError):
            stream.path.unlink()

    def close(self) -> None:
        self._selector.close()
