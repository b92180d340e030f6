"""Serves the HTTP/1 requests on one client's connection, each in its own task.

Any worker may accept a connection, and hands it over if a request's key is of another's job.
"""

from __future__ import annotations

import asyncio
import mmap
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from maxwell.gateway.worker.serving.job_limits import is_disconnected, release_request
from maxwell.gateway.worker.serving.request_parser import Request, RequestParser

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.gateway.worker.serving.client_response import ClientResponse
    from maxwell.gateway.worker.serving.connections import ConnectionGroup

type Handler = Callable[[Request], Awaitable[ClientResponse]]

READ_BYTES: Final = 1 << 19
"""One read takes a history of 100,000 tokens. Reading pauses while this much is unread."""
_READ_BUFFER: Final = memoryview(mmap.mmap(-1, READ_BYTES, mmap.MAP_PRIVATE))
"""All connections share it, because each read is copied at once."""
_HANDOVER_BYTES_MAX: Final = 1 << 20
_LINGER_S: Final = 10.0
"""How long the rest of a refused body is read. Many clients see no response until it is sent."""
_ERROR: Final = b"HTTP/1.1 %b\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Connection(asyncio.BufferedProtocol):
    """A client's connection, which counts against the limit of one group.

    Args:
        received: the bytes that another worker has already read from it.

    Attributes:
        on_lost: functions to call when `lost` is set.
        is_writable: whether the client is connected, and keeps up with what is sent.
        is_aborted: whether the connection has been closed by force, or handed over.
        is_answering: whether the head of the current response has been sent.
    """

    def __init__(
        self, handler: Handler, group: ConnectionGroup, client: socket.socket, received: bytes
    ) -> None:
        self.group = group
        self.socket: Final = client
        self.loop: Final = asyncio.get_running_loop()
        self.transport: asyncio.Transport | None = None
        self.lost: Final = asyncio.Event()
        self.on_lost: Final[list[Callable[[], None]]] = []
        self.is_writable = True
        self.is_aborted = self.is_answering = False
        self._handler = handler
        self._parser = RequestParser(self)
        self.task: asyncio.Task[None] | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._unrouted: bytes | None = received
        """The next request's bytes so far. None while this worker is serving one, or if unknown."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self.socket.family != socket.AF_UNIX:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.is_aborted:
            self.abort()
        elif received := self._unrouted:
            self._unrouted = b""
            self._receive(received)
        elif not self.group.is_anonymous:
            self.group.pool.idle[self] = None

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport, self.is_writable = None, False
        self.lost.set()
        self.group.discard(self)
        self._parser.close()
        self._parser.requests.clear()
        self._wake()
        for callback in self.on_lost:
            callback()

    def pause_writing(self) -> None:
        self.is_writable = False

    def resume_writing(self) -> None:
        self.is_writable = True
        self._wake()

    def get_buffer(self, sizehint: int) -> memoryview:
        return _READ_BUFFER[: max(1, READ_BYTES - self._parser.unread_bytes)]

    def buffer_updated(self, nbytes: int) -> None:
        self._receive(bytes(_READ_BUFFER[:nbytes]))

    def _receive(self, data: bytes) -> None:
        self.group.pool.idle.pop(self, None)
        if self._unrouted is not None:
            fits = len(self._unrouted) + len(data) <= _HANDOVER_BYTES_MAX
            self._unrouted = self._unrouted + data if fits else None
        self._parser.feed(data)
        if self._parser.unread_bytes >= READ_BYTES and self.transport is not None:
            self.transport.pause_reading()
        if self.task is None:
            self._start_next()
        else:
            self._wake()

    async def read(self, request: Request) -> bytes:
        """Returns the next part of the current request's body; nothing at its end.

        Raises:
            ConnectionError: the client has gone, or the body's framing is invalid.
        """
        while not (request.unread or request.is_complete or self._parser.is_closed):
            if request.expects_continue and not self.is_answering:
                request.expects_continue = False
                self.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            await self._wait()
        if self.transport is None or not (request.unread or request.is_complete):
            raise ConnectionResetError
        data, request.unread = b"".join(request.unread), []
        self._parser.unread_bytes -= len(data)
        if self._parser.unread_bytes < READ_BYTES:
            self.transport.resume_reading()
        return data

    def write(self, data: bytes) -> None:
        """Sends data without waiting. Raises `ConnectionError` if the client has gone."""
        if self.transport is None or self.transport.is_closing():
            raise ConnectionResetError
        self.transport.write(data)

    async def drain(self) -> None:
        """Waits until the client keeps up. Raises `ConnectionError` if it goes."""
        while not self.is_writable:
            if self.transport is None:
                raise ConnectionResetError
            await self._wait()

    @property
    def can_hand_over(self) -> bool:
        """Whether another process can continue, given the socket and `hand_over`'s bytes."""
        if self._unrouted is None or self.transport is None:
            return False
        return not self.transport.get_write_buffer_size()

    def hand_over(self) -> tuple[socket.socket, bytes] | None:
        """Stops serving, and returns the socket and the start of its next request, if it can."""
        found = None
        if self.can_hand_over and self.transport is not None and not self.transport.is_closing():
            with suppress(OSError):  # Out of descriptors.
                found = self.socket.dup(), self._unrouted or b""
        self.abort()
        return found

    def keep_request(self) -> None:
        """Drops the bytes kept for a handover, because this worker serves the current request."""
        self._unrouted = None

    def abort(self) -> None:
        self.is_aborted = True
        self.group.discard(self)
        if self.transport is not None:
            self.transport.abort()

    def _start_next(self) -> None:
        parser, transport = self._parser, self.transport
        if transport is None or transport.is_closing():
            return
        if parser.requests:
            self.task = self.loop.create_task(self._serve(parser.requests[0]))
        elif parser.is_closed:
            self._close(b"400 Bad Request")
        elif parser.is_between_requests:
            self._unrouted = b""
            if not transport.get_write_buffer_size():
                self.group.pool.idle[self] = None

    async def _serve(self, request: Request) -> None:
        try:
            response = await self._handler(request)
            await response.finish(request)
            release_request()
            if request.unread or not request.is_complete:
                await self._discard_body(request)
            if not response.keeps_alive:
                self._close()
        except asyncio.CancelledError:
            self._close()
            raise
        except Exception as error:
            self._fail(request, error)
        finally:
            release_request()
            self.task, self.is_answering = None, False
        if self._parser.requests:
            self._parser.requests.popleft()
            self._start_next()

    async def _discard_body(self, request: Request) -> None:
        with suppress(TimeoutError):  # The response to an incomplete request closes the connection.
            async with asyncio.timeout(_LINGER_S):
                while await self.read(request):
                    pass

    def _fail(self, request: Request, error: Exception) -> None:
        has_client_failed = self._parser.is_closed or is_disconnected(request)
        if has_client_failed and isinstance(error, ConnectionError):
            self._close(b"400 Bad Request")
        else:
            self._close(b"500 Internal Server Error")
            self.loop.call_exception_handler({"message": "a request failed", "exception": error})

    def _close(self, status: bytes = b"") -> None:
        if self.transport is not None and not self.transport.is_closing():
            if status and not self.is_answering:
                self.transport.write(_ERROR % status)
            self.transport.close()

    def _wait(self) -> asyncio.Future[None]:
        self._waiters.append(waiter := self.loop.create_future())
        return waiter

    def _wake(self) -> None:
        while self._waiters:
            if not (waiter := self._waiters.pop()).done():
                waiter.set_result(None)
