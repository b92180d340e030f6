"""Sends a streamed response to a client of the gateway."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import aiohttp

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from aiohttp import web

CLIENT_WRITE_TIMEOUT_S: Final = 60.0
"""Client write timeout, so that a stalled client cannot hold a reservation forever."""


class ClientStream:
    """Streams a response to a client that may disconnect or stall."""

    def __init__(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        self._request = request
        self.response = response
        self._disconnected_at: float | None = None

    @property
    def disconnected_s(self) -> float:
        """Seconds since the client disconnected, or 0."""
        now = asyncio.get_running_loop().time()
        return 0.0 if self._disconnected_at is None else now - self._disconnected_at

    async def open(self) -> None:
        """Sends the response headers."""
        await self._run_or_abort(self.response.prepare(self._request))

    async def write(self, data: bytes) -> None:
        """Sends data, unless the client has disconnected."""
        if data and self._disconnected_at is None:
            await self._run_or_abort(self.response.write(data))

    async def close(self) -> None:
        """Ends the response normally."""
        if self._disconnected_at is None:
            await self._run_or_abort(self.response.write_eof())

    async def fail(self, event: bytes) -> web.StreamResponse:
        """Sends an error event, aborts the connection and returns the response."""
        await self.write(event)
        self.abort()
        return self.response

    def abort(self) -> None:
        """Aborts the connection so that a truncated response does not look complete."""
        if self._disconnected_at is None:
            self._disconnected_at = asyncio.get_running_loop().time()
        if self._request.transport is not None:
            self._request.transport.abort()

    async def _run_or_abort(self, step: Awaitable[object]) -> None:
        try:
            async with asyncio.timeout(CLIENT_WRITE_TIMEOUT_S):
                await step
        except (ConnectionError, aiohttp.ClientError, TimeoutError):
            self.abort()
