"""Moves the bytes of one connection to a provider.

A provider may close an idle connection just as a request is sent on it. Sending a paid call again
is safe only if it was never read, so `_is_request_lost` asks TCP what the provider has received.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import sys
import termios
import time
from contextvars import Context
from typing import TYPE_CHECKING, Final, Protocol

from maxwell._native import SocketReader
from maxwell.gateway.worker.http_client.pacing import StreamPoller

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.gateway.worker.http_client.tls import TlsSession

_UNACKNOWLEDGED_MS_MAX: Final = 20_000
_RESET_DELAY_S: Final = 0.05
"""How long a reset may trail the end of TLS."""
_JOINED_BYTES_MAX: Final = 1 << 12
_BATCH_BYTES: Final = 1 << 17
"""The most of a body that is encrypted for one system call, so that it stays in the caches."""
_WRITE_BYTES: Final = 1 << 19
"""The most that is written at once, so that a large body does not block the event loop."""


class Receiver(Protocol):
    """The consumer of a connection's data: a response, or the pool while it is idle."""

    def on_data(self, data: bytes, /) -> None: ...

    def on_alarm(self) -> None: ...

    def on_end(self, error: OSError | None, *, is_delivered: bool) -> None:
        """Takes the end of the connection. `error` is None if the provider closed it in order.

        `is_delivered` is false only if the provider cannot have read everything that was sent.
        """


class ProviderConnection:
    """A socket and its TLS sessions. It is read from the start, so that its end is noticed.

    `send` encrypts a request in batches, from `_unsent` to `_records`, which `_write` sends. What
    arrives goes through `_deliver` to the `receiver`. A proxy over TLS adds an outer session.
    """

    def __init__(self, connected: socket.socket, sessions: list[TlsSession]) -> None:
        self._socket = connected
        self._sessions = sessions
        self._loop = asyncio.get_running_loop()
        self._poller: asyncio.AbstractEventLoop | StreamPoller | None = None
        self._unsent: bytes | memoryview = b""
        self._records: Sequence[bytes | memoryview] = ()
        self._alarm: asyncio.TimerHandle | None = None
        self._alarm_at = 0.0
        self._is_writing = False
        self._written_bytes = 0
        self._is_reused = self._has_paused = self._is_answered = False  # `reuse` sets these.
        self._error: OSError | None = None
        self.receiver: Receiver | None = None
        self.reader: Final = SocketReader(connected.fileno(), [one.reader for one in sessions])
        self.read_with(self._loop)

    @property
    def is_sending(self) -> bool:
        return bool(self._records or self._unsent)

    def read_with(self, poller: asyncio.AbstractEventLoop | StreamPoller | None) -> None:
        """Chooses what watches the socket. None pauses reading."""
        if poller is self._poller:
            return
        if self._poller is not None:
            self._poller.remove_reader(self._socket.fileno())
        self._poller = poller
        if isinstance(poller, StreamPoller):
            poller.add(self._socket.fileno(), self.reader, self._deliver)
        elif poller is not None:
            # The callback outlives the request, so it must not keep the request's context.
            Context().run(poller.add_reader, self._socket.fileno(), self._read)

    def reuse(self, *, has_paused: bool) -> None:
        """Prepares for another request. If it was idle long, a router may have forgotten it."""
        if has_paused != self._has_paused:
            timeout_ms = _UNACKNOWLEDGED_MS_MAX * has_paused
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
        self._has_paused, self._written_bytes = has_paused, 0
        self._is_reused, self._is_answered = True, False

    def send(self, head: bytes, body: bytes) -> None:
        if len(body) <= _JOINED_BYTES_MAX:
            self._encrypt([head + body], is_large=False)
        else:
            view = memoryview(body)
            self._unsent = view[_BATCH_BYTES:] or b""  # An empty view would keep the body.
            self._encrypt([head, view[:_BATCH_BYTES]], is_large=bool(self._unsent))
        self._write()

    def set_alarm(self, at: float) -> None:
        """Calls the receiver's `on_alarm` by a monotonic time, and possibly sooner.

        An earlier alarm is kept, so that most requests neither start nor cancel a timer.
        """
        if self._alarm is not None:
            if self._alarm_at <= at:
                return
            self._alarm.cancel()
        # The timer outlives the request, so it must not keep the request's context.
        self._alarm = self._loop.call_later(at - time.monotonic(), self._ring, context=Context())
        self._alarm_at = at

    def close(self) -> None:
        """Closes the socket without calling the receiver. Idempotent."""
        self.receiver = self.reader.relay = None
        self.read_with(None)
        self._watch_writable(False)
        if self._alarm is not None:
            self._alarm.cancel()
        self._socket.close()

    def _ring(self) -> None:
        self._alarm = None
        if self.receiver is not None:
            self.receiver.on_alarm()

    def _write(self) -> None:
        pause_at_bytes = self._written_bytes + _WRITE_BYTES
        while (records := self._records) and self._written_bytes < pause_at_bytes:
            try:
                sent = self._socket.sendmsg(records)
            except BlockingIOError:
                break
            except OSError:
                # The provider may have answered before it closed, so the reader reports the end.
                self._watch_writable(False)
                return
            self._written_bytes += sent
            if sent < sum(map(len, records)):
                self._records = [b"".join(records)[sent:]]
                break
            self._records = records = ()
            if unsent := self._unsent:
                self._unsent = unsent[_BATCH_BYTES:] or b""
                self._encrypt([unsent[:_BATCH_BYTES]], is_large=True)
        if self._records or self._is_writing:
            self._watch_writable(bool(self._records))

    def _encrypt(self, pieces: Sequence[bytes | memoryview], *, is_large: bool) -> None:
        try:
            for session in reversed(self._sessions):
                pieces = session.encrypt(pieces, is_large=is_large)
        except OSError:
            return  # The session has ended, which the reader reports.
        self._records = [b"".join(self._records), *pieces] if self._records else pieces

    def _watch_writable(self, is_wanted: bool) -> None:
        if is_wanted and not self._is_writing:
            self._loop.add_writer(self._socket.fileno(), self._write)
        elif self._is_writing and not is_wanted:
            self._loop.remove_writer(self._socket.fileno())
        self._is_writing = is_wanted

    def _read(self) -> None:
        if delivery := self.reader.read():
            self._deliver(*delivery)

    def _deliver(self, data: bytes | None, needs_attention: bool) -> None:
        """Passes the data, and any end of the connection, to the receiver."""
        if self.receiver is None:
            return
        has_ended = needs_attention and self._attend()
        if data is not None:
            self.receiver.on_data(data)
            self._is_answered = True
        if not has_ended:
            return
        # A reset may still follow, which would show that the request was not read.
        if self._is_reused and not self._is_answered and self._has_tls_closed():
            self.read_with(None)
            self._loop.call_later(_RESET_DELAY_S, self._end)
        else:
            self._end()

    def _has_tls_closed(self) -> bool:
        return self._error is None and any(one.reader.is_closed for one in self._sessions)

    def _end(self) -> None:
        if (receiver := self.receiver) is not None:
            is_lost = self._is_request_lost()
            self.close()
            receiver.on_end(self._error, is_delivered=not is_lost)

    def _attend(self) -> bool:
        """Sends any reply that TLS owes, and returns whether the connection has ended."""
        if errno := self.reader.end_errno:
            self._error = OSError(errno, os.strerror(errno))
        has_ended = errno is not None
        for session in self._sessions:
            if session.reader.is_closed:
                has_ended, self._error = True, self._error or session.reader.error
            elif session.has_reply:
                self._encrypt((), is_large=False)
                self._write()
        return has_ended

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
