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

from maxwell.engine.core.hooks import Subsystem

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.core.process import ProcessEntry

MESSAGE_BYTES_MAX: Final = 64 << 10
"""Maximum input chunk size; matches `RELAY_BYTES_MAX` in the kernel's `wasi/input.rs`."""
HELD_BYTES_MAX: Final = 1 << 20
"""Amount of unread input above which the client is blocked."""


class _Input:
    """The stdin buffer and connections of one process."""

    def __init__(self, listening: socket.socket, path: Path) -> None:
        self.listening = listening
        self.path = path
        self.guest: socket.socket | None = None
        self.pipe: int | None = None
        """The write end of a command's stdin pipe."""
        self.chunks: deque[bytes] = deque()
        self.bytes = 0
        self.is_asked = False
        self.is_last = False
        self.waiting: list[int] = []
        """IDs of the write requests to acknowledge once the buffer drains."""


class Inputs(Subsystem):
    """Buffers client input and forwards it to processes.

    Args:
        folder: a private directory for the guests' sockets.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._selector = selectors.EpollSelector()
        self._inputs: dict[int, _Input] = {}
        self._taken: list[int] = []

    @property
    def poll_fd(self) -> int | None:
        """Readable when a guest requests input or a command's pipe has space."""
        return self._selector.fileno()

    def open(self, entry: ProcessEntry) -> None:
        """Creates the input socket for a process. Call before placement."""
        path = self._folder / f"stdin-{entry.number}"
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listening.setblocking(False)
        listening.bind(str(path))
        listening.listen(1)
        self._inputs[entry.number] = one = _Input(listening, path)
        self._selector.register(listening, selectors.EVENT_READ, one)

    def path_of(self, entry: ProcessEntry) -> Path | None:
        """Returns the path of a process's input socket, or None if no client is attached."""
        one = self._inputs.get(entry.number)
        return None if one is None else one.path

    def take_pipe(self, entry: ProcessEntry, descriptor: int) -> None:
        """Attaches a command's stdin pipe and writes any buffered input to it."""
        one = self._inputs[entry.number]
        os.set_blocking(descriptor, False)
        one.pipe = os.dup(descriptor)
        os.set_blocking(one.pipe, False)
        self._write(one)

    def write(
        self, entry: ProcessEntry, data: bytes, *, is_last: bool, question: int
    ) -> bool | None:
        """Buffers input from a client.

        Returns:
            True if the client may send more. False if it must wait until `take_answerable` returns
                the request ID. None if the process does not accept client input.
        """
        one = self._inputs.get(entry.number)
        if one is None:
            return None
        for start in range(0, len(data), MESSAGE_BYTES_MAX):
            one.chunks.append(data[start : start + MESSAGE_BYTES_MAX])
        one.bytes += len(data)
        one.is_last |= is_last
        self._write(one)
        if one.bytes <= HELD_BYTES_MAX:
            return True
        one.waiting.append(question)
        return False

    def take_answerable(self) -> list[int]:
        """Returns the IDs of blocked write requests that can now be acknowledged."""
        taken, self._taken = self._taken, []
        return taken

    def poll(self) -> None:
        """Serves guests' read requests and fills writable pipes."""
        for key, _ in self._selector.select(0):
            one: _Input = key.data
            if key.fileobj is one.listening:
                self._accept(one)
            elif one.guest is not None and key.fileobj is one.guest:
                self._hear(one)
            self._write(one)

    def _accept(self, one: _Input) -> None:
        with suppress(OSError):
            guest, _ = one.listening.accept()
            if one.guest is not None:
                # A migrated guest reconnects from its new cell.
                self._drop(one.guest)
            one.guest, one.is_asked = guest, False
            guest.setblocking(False)
            self._selector.register(guest, selectors.EVENT_READ, one)

    def _hear(self, one: _Input) -> None:
        assert one.guest is not None
        try:
            asked = one.guest.recv(64)
        except BlockingIOError:
            return
        except OSError:
            asked = b""
        if asked:
            one.is_asked = True
        else:
            self._drop(one.guest)
            one.guest = None

    def _write(self, one: _Input) -> None:
        if one.pipe is not None:
            self._fill(one, one.pipe)
        elif one.guest is not None and one.is_asked:
            with suppress(OSError):
                if one.chunks:
                    one.guest.send(one.chunks[0])
                    one.bytes -= len(one.chunks.popleft())
                    one.is_asked = False
                elif one.is_last:
                    one.guest.shutdown(socket.SHUT_RDWR)
                    one.is_asked = False
        if one.bytes <= HELD_BYTES_MAX:
            self._taken += one.waiting
            one.waiting.clear()

    def _fill(self, one: _Input, pipe: int) -> None:
        is_full = False
        try:
            while one.chunks and not is_full:
                sent = os.write(pipe, one.chunks[0])
                one.bytes -= sent
                rest = one.chunks.popleft()[sent:]
                if rest:
                    one.chunks.appendleft(rest)
                    is_full = True
        except BlockingIOError:
            is_full = True
        except OSError:
            # The reader has closed the pipe, so discard the input.
            one.chunks.clear()
            one.bytes = 0
        if is_full:
            with suppress(KeyError):
                self._selector.get_key(pipe)
                return
            self._selector.register(pipe, selectors.EVENT_WRITE, one)
            return
        with suppress(KeyError):
            self._selector.unregister(pipe)
        if one.is_last and not one.chunks:
            os.close(pipe)
            one.pipe = None

    def _drop(self, one: socket.socket) -> None:
        with suppress(KeyError, ValueError):
            self._selector.unregister(one)
        one.close()

    def forget(self, entry: ProcessEntry) -> None:
        """Closes an exited process's stdin and unblocks any waiting clients."""
        one = self._inputs.pop(entry.number, None)
        if one is None:
            return
        self._taken += one.waiting
        for end in (one.listening, one.guest):
            if end is not None:
                self._drop(end)
        if one.pipe is not None:
            with suppress(KeyError):
                self._selector.unregister(one.pipe)
            os.close(one.pipe)
        with suppress(OSError):
            one.path.unlink()

    def close(self) -> None:
        self._selector.close()
