"""Carries lines, and the sockets attached to them, between the engine and a gateway worker."""

from __future__ import annotations

import array
import mmap
import socket
from collections import deque
from contextlib import suppress
from typing import Final

_READ_BYTES: Final = 1 << 18
_QUEUED_CONNECTIONS_MAX: Final = 1_024
"""Clients' connections that may wait for a stalled peer. Further ones are closed."""
_ATTACHMENT_BYTES: Final = socket.CMSG_LEN(array.array("i").itemsize)
_TRUNCATED: Final = int(socket.MSG_CTRUNC)


class MessageSocket:
    """One end of the control connection. It never blocks."""

    def __init__(self, control: socket.socket) -> None:
        control.setblocking(False)
        self._socket = control
        self._buffer = memoryview(mmap.mmap(-1, _READ_BYTES, mmap.MAP_PRIVATE))
        self._incoming = bytearray()
        self._received: deque[socket.socket | None] = deque()
        # Each entry has the unsent bytes, the attached socket, and whether to close it afterwards.
        self._outgoing: deque[tuple[memoryview, socket.socket | None, bool]] = deque()
        self._queued_connections = 0

    def fileno(self) -> int:
        return self._socket.fileno()

    @property
    def is_blocked(self) -> bool:
        """Whether `flush` should be called when the socket is writable."""
        return bool(self._outgoing)

    @property
    def partial_bytes(self) -> int:
        """The length of the line that has begun to arrive."""
        return len(self._incoming)

    def send(
        self, line: bytes, attached: socket.socket | None = None, *, gives: bool = False
    ) -> None:
        """Sends or queues a line. With `gives`, it closes `attached` afterwards."""
        if gives and attached and self._queued_connections >= _QUEUED_CONNECTIONS_MAX:
            attached.close()
            return
        is_blocked = bool(self._outgoing)
        if not (is_blocked or attached):
            try:
                if not (line := line[self._socket.send(line) :]):
                    return
            except OSError:
                pass  # `flush` handles it.
        self._outgoing.append((memoryview(line), attached, gives))
        self._queued_connections += gives
        if not is_blocked:
            self.flush()

    def flush(self) -> None:
        """Sends as much as the socket takes."""
        while self._outgoing:
            data, attached, _ = self._outgoing[0]
            try:
                if attached is None:
                    sent = self._socket.send(data)
                elif attached.fileno() >= 0:
                    sent = socket.send_fds(self._socket, [data], [attached.fileno()])
                else:
                    sent = len(data)  # The job ended before the worker learned of it.
            except BlockingIOError:
                return
            except OSError:
                # The peer exits on EOF if it has not already, and a later read detects that.
                self._discard_outgoing()
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_WR)
                return
            self._pop_outgoing()
            if sent < len(data):
                self._outgoing.appendleft((data[sent:], None, False))

    def read(self) -> list[bytes] | None:
        """Returns the complete lines that have arrived, or None at EOF."""
        lines: list[bytes] = []
        while True:
            try:
                size, ancillary, flags, _ = self._socket.recvmsg_into(
                    [self._buffer], _ATTACHMENT_BYTES, socket.MSG_CMSG_CLOEXEC
                )
            except BlockingIOError:
                return lines
            except OSError:
                size, ancillary, flags = 0, [], 0
            if not size:
                return lines or None
            for _, _, data in ancillary:
                self._received.extend(socket.socket(fileno=one) for one in array.array("i", data))
            if is_truncated := flags & _TRUNCATED:
                self._received.append(None)  # The kernel has dropped the attached socket.
            *complete, rest = bytes(self._buffer[:size]).split(b"\n")
            if complete and self._incoming:
                complete[0] = bytes(self._incoming) + complete[0]
                self._incoming.clear()
            self._incoming += rest
            lines += complete
            # The kernel ends a read after an attachment.
            if not (ancillary or is_truncated or size == _READ_BYTES):
                return lines

    def take_attachment(self) -> socket.socket | None:
        """Returns the next line's socket; None if this process had no descriptor for it."""
        return self._received.popleft()

    def close(self) -> None:
        """Closes the connection, and the sockets that are in transit."""
        self._discard_outgoing()
        for attached in filter(None, self._received):
            attached.close()
        self._socket.close()

    def _pop_outgoing(self) -> None:
        _, attached, gives = self._outgoing.popleft()
        if gives and attached is not None:
            self._queued_connections -= 1
            attached.close()

    def _discard_outgoing(self) -> None:
        while self._outgoing:
            self._pop_outgoing()
