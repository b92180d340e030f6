"""Moves the bytes of one connection to a provider."""

from __future__ import annotations

import asyncio
import fcntl
import termios
from collections import deque
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    import socket

    from maxwell.gateway.http_client.pacing import StreamPoller
    from maxwell.gateway.http_client.tls import TlsSession

_READ_BYTES: Final = 1 << 16
_WRITE_BYTES: Final = 1 << 19
"""The most that is encrypted at once, so that a large body does not block the event loop."""


class Receiver(Protocol):
    """What a connection reports to: a response, or the pool while it is idle."""

    def on_data(self, data: bytes, /) -> None: ...

    def on_end(self, error: OSError | None, *, is_delivered: bool) -> None:
        """Takes the end of the connection. `error` is None if the provider closed it in order.

        `is_delivered` is false only if the provider cannot have read everything that was sent.
        """


class ProviderConnection:
    """A socket and its TLS sessions. It is read from the start, so that its end is noticed."""

    __slots__ = (
        "_blocked",
        "_is_writing",
        "_loop",
        "_poller",
        "_sessions",
        "_socket",
        "_unsent",
        "receiver",
    )

    def __init__(self, connected: socket.socket, sessions: list[TlsSession]) -> None:
        self._socket = connected
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()
        self._poller: asyncio.AbstractEventLoop | StreamPoller | None = None
        self._unsent: deque[memoryview] = deque()
        self._blocked = memoryview(b"")
        """Encrypted bytes for which the socket had no room."""
        self._is_writing = False
        self.receiver: Receiver | None = None
        self.read_with(self._loop)

    @property
    def is_sending(self) -> bool:
        """Whether some of the request has not been written."""
        return bool(self._blocked or self._unsent)

    def read_with(self, poller: asyncio.AbstractEventLoop | StreamPoller | None) -> None:
        """Chooses what watches the socket. None pauses reading."""
        if poller is self._poller:
            return
        if self._poller is not None:
            self._poller.remove_reader(self._socket.fileno())
        self._poller = poller
        if poller is not None:
            poller.add_reader(self._socket.fileno(), self._read)

    def send(self, head: bytes, body: bytes) -> None:
        """Starts to write a request."""
        pieces = (head + body,) if len(body) < _READ_BYTES * 2 else (head, body)
        self._unsent.extend(map(memoryview, pieces))
        self._write()

    def close(self) -> None:
        """Closes the socket without calling the receiver. Idempotent."""
        self.receiver = None
        self.read_with(None)
        self._watch_writable(False)
        self._socket.close()

    def _write(self) -> None:
        budget_bytes = _WRITE_BYTES
        while self.is_sending and budget_bytes > 0:
            try:
                if not self._blocked:
                    self._blocked = memoryview(self._encrypt_next())
                sent = self._socket.send(self._blocked)
            except BlockingIOError:
                break
            except OSError:
                # The provider may have answered before it closed, so the reader reports the end.
                self._watch_writable(False)
                return
            budget_bytes -= sent
            self._blocked = self._blocked[sent:] or memoryview(b"")  # Frees the buffer.
        self._watch_writable(self.is_sending)

    def _encrypt_next(self) -> bytes | memoryview:
        piece = self._unsent.popleft()
        if len(piece) > _WRITE_BYTES:
            self._unsent.appendleft(piece[_WRITE_BYTES:])
        data: bytes | memoryview = piece[:_WRITE_BYTES]
        for session in reversed(self._sessions):
            data = session.encrypt(data)
        return data

    def _watch_writable(self, is_wanted: bool) -> None:
        if is_wanted and not self._is_writing:
            self._loop.add_writer(self._socket.fileno(), self._write)
        elif self._is_writing and not is_wanted:
            self._loop.remove_writer(self._socket.fileno())
        self._is_writing = is_wanted

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
            has_ended = not data
            for session in self._sessions:
                data = session.decrypt(data)
                has_ended |= session.is_closed
        except BlockingIOError:
            return
        except OSError as error:
            self._end(error)
            return
        if data and self.receiver is not None:
            self.receiver.on_data(data)
        if has_ended:
            self._end(None)

    def _end(self, error: OSError | None) -> None:
        if (receiver := self.receiver) is None:
            return
        # An orderly close acknowledges all that the provider had received. A reset may not.
        is_lost = self.is_sending or (error is None and self._has_unacknowledged_bytes())
        self.close()
        receiver.on_end(error, is_delivered=not is_lost)

    def _has_unacknowledged_bytes(self) -> bool:
        try:
            return any(fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4)))
        except OSError:
            return False
