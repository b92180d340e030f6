"""Sends a streamed response to a client of the gateway."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.serving.job_limits import is_disconnected
from maxwell.gateway.worker.serving.request_parser import HTTP_1_1, Request

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from maxwell.gateway.worker.serving.client_response import ClientResponse

CLIENT_WRITE_TIMEOUT_S: Final = 60.0
"""Client write timeout, so that a stalled client cannot hold a reservation forever."""


class ClientStream:
    """Streams a response to a client that may disconnect or stall."""

    def __init__(self, request: Request, response: ClientResponse) -> None:
        self._request = request
        self.response = response
        self._transport = request.transport
        self.connection: Final = request.writer
        self._is_chunked = False
        self._is_aborted = False

    async def open(self) -> None:
        """Sends the response headers."""
        if self._request.version < HTTP_1_1:
            self.response.force_close()  # Nothing else marks the end.
        await self._run_or_abort(self.response.prepare(self._request))
        self._is_chunked = self.response.headers.get("Transfer-Encoding") == "chunked"

    def send(self, data: bytes) -> None:
        """Sends data without waiting for the client, which must be connected."""
        if data and self._transport is not None:
            self._transport.write(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

    @property
    def takes_raw_chunks(self) -> bool:
        """Whether a chunk may be written straight to the socket, without overtaking any data."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return False
        return self._is_chunked and not transport.get_write_buffer_size()

    def finish_chunk(self, rest: bytes) -> None:
        """Sends the part of such a chunk that the socket did not take."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(rest)

    async def write(self, data: bytes) -> None:
        """Sends data, unless the client has disconnected."""
        if not data or self._is_aborted:
            return
        if is_disconnected(self._request):
            self.abort()
            return
        self.send(data)
        if not self.connection.is_writable:
            await self._run_or_abort(self._request.writer.drain())

    async def close(self) -> None:
        """Ends the response normally."""
        if not self._is_aborted:
            await self._run_or_abort(self.response.write_eof())

    async def fail(self, event: bytes) -> ClientResponse:
        """Sends an error event, aborts the connection and returns the response."""
        await self.write(event)
        self.abort()
        return self.response

    def abort(self) -> None:
        """Aborts the connection so that a truncated response does not look complete."""
        self._is_aborted = True
        if self._request.transport is not None:
            self._request.transport.abort()

    async def _run_or_abort(self, step: Awaitable[object]) -> None:
        # A head is not awaited, and a stream's last few bytes cannot fill an empty buffer.
        transport = self._request.transport
        may_block = transport is not None and transport.get_write_buffer_size() > 0
        try:
            async with asyncio.timeout(CLIENT_WRITE_TIMEOUT_S) if may_block else nullcontext():
                await step
        except ConnectionError, TimeoutError:
            self.abort()
