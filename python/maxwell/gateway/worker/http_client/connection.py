"""Moves the bytes of one connection to a provider."""

from __future__ import annotations

import asyncio
import fcntl
import socket
import sys
import termios
from typing import TYPE_CHECKING, Final, Protocol

from maxwell.gateway.worker.http_client.pacing import StreamPoller

if TYPE_CHECKING:
    from maxwell._native import TextRelay
    from maxwell.gateway.worker.http_client.tls import TlsSession

_UNACKNOWLEDGED_MS_MAX: Final = 20_000
_RESET_DELAY_S: Final = 0.05
"""How long a reset may trail the end of TLS."""
_READ_BYTES: Final = 1 << 16
_READ_BUFFER: Final = memoryview(bytearray(_READ_BYTES))
_WRITE_BYTES: Final = 1 << 19
"""The most that is encrypted at once, so that a large body does not block the event loop."""


class Receiver(Protocol):
    """The consumer of a connection's data: a response, or the pool while it is idle."""

    def on_data(self, data: bytes, /) -> None: ...

    def on_end(self, error: OSError | None, *, is_delivered: bool) -> None:
        """Takes the end of the connection. `error` is None if the provider closed it in order.

        `is_delivered` is false only if the provider cannot have read everything that was sent.
        """


class ProviderConnection:
    """A socket and its TLS sessions. It is read from the start, so that its end is noticed."""

    def __init__(self, connected: socket.socket, sessions: list[TlsSession]) -> None:
        self._socket = connected
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()
        self._poller: asyncio.AbstractEventLoop | StreamPoller | None = None
        self._unsent: list[memoryview] = []
        self._blocked = memoryview(b"")
        """Encrypted bytes for which the socket had no room."""
        self._is_writing = False
        self._written_bytes = 0
        self._is_reused = self._has_paused = self._is_answered = False
        self._received = b""
        self._has_ended = False
        self._error: OSError | None = None
        self.receiver: Receiver | None = None
        self.relay: TextRelay | None = None
        """Takes the data instead of the receiver, until it declines some."""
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
        if isinstance(poller, StreamPoller):
            poller.add(self._socket.fileno(), self)
        elif poller is not None:
            poller.add_reader(self._socket.fileno(), self._read)

    def reuse(self, *, has_paused: bool) -> None:
        """Prepares for another request. After a pause, a router may have forgotten the flow."""
        if has_paused != self._has_paused:
            timeout_ms = _UNACKNOWLEDGED_MS_MAX * has_paused
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
        self._has_paused, self._written_bytes = has_paused, 0
        self._is_reused, self._is_answered = True, False

    def send(self, head: bytes, body: bytes) -> None:
        """Starts to write a request."""
        pieces = (head + body,) if len(body) < _READ_BYTES * 2 else (head, body)
        self._unsent.extend(map(memoryview, pieces))
        self._write()

    def close(self) -> None:
        """Closes the socket without calling the receiver. Idempotent."""
        self.receiver = self.relay = None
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
            self._written_bytes += sent
            self._blocked = self._blocked[sent:] or memoryview(b"")  # Frees the buffer.
        self._watch_writable(self.is_sending)

    def _encrypt_next(self) -> bytes | memoryview:
        piece = self._unsent.pop(0)
        if len(piece) > _WRITE_BYTES:
            self._unsent.insert(0, piece[_WRITE_BYTES:])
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
        self.receive()
        self.decrypt()
        self.deliver()

    # The steps of a read, each of which a `StreamPoller` takes for all of its sockets in turn.

    def receive(self) -> None:
        """Takes what the socket has."""
        try:
            self._received = _READ_BUFFER[: self._socket.recv_into(_READ_BUFFER)].tobytes()
            self._has_ended = not self._received
        except BlockingIOError:
            pass
        except OSError as error:
            self._has_ended, self._error = True, error

    def decrypt(self) -> None:
        """Decrypts what `receive` took."""
        for session in self._sessions:
            self._received = session.decrypt(self._received)
            if session.needs_attention:
                self._attend_to(session)

    def deliver(self) -> None:
        """Passes the data, and any end of the connection, to the receiver."""
        data, self._received = self._received, b""
        if data and self.receiver is not None:
            taken_bytes = 0 if self.relay is None else self.relay.forward(data)
            if taken_bytes is not None:
                self.relay = None
                self.receiver.on_data(data[taken_bytes:])
                self._is_answered = True
        if not self._has_ended or self.receiver is None:
            return
        if self._is_reused and not self._is_answered and self._has_tls_closed():
            self.read_with(None)
            self._loop.call_later(_RESET_DELAY_S, self._end)
        else:
            self._end()

    def _has_tls_closed(self) -> bool:
        return self._error is None and any(session.is_closed for session in self._sessions)

    def _end(self) -> None:
        if (receiver := self.receiver) is not None:
            is_lost = self._is_request_lost()
            self.close()
            receiver.on_end(self._error, is_delivered=not is_lost)

    def _attend_to(self, session: TlsSession) -> None:
        if session.is_closed:
            self._has_ended, self._error = True, self._error or session.error
        else:
            self._unsent.append(memoryview(b""))
            self._write()

    def _is_request_lost(self) -> bool:
        if self.is_sending:
            return True
        try:
            # A server that ends TLS in order, and then resets, has closed with unread data.
            if self._has_tls_closed() and self._socket.getsockopt(
                socket.SOL_SOCKET, socket.SO_ERROR
            ):
                return True
            answer = fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4))
        except OSError:
            return False
        unacknowledged = int.from_bytes(answer, sys.byteorder)
        # An orderly close acknowledges all that the provider had received. A reset may overtake a
        # delayed acknowledgement, but TCP does not delay the first one after a pause.
        if self._error is None:
            return unacknowledged > 0
        return self._has_paused and unacknowledged >= self._written_bytes
