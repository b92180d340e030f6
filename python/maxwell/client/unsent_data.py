"""Closes the connections of uploads that a node has stopped reading.

aiohttp closes a connection only after its buffer has drained, and does not wait for that. If the
event loop ends first, the socket leaks.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

import aiohttp

if TYPE_CHECKING:
    from aiohttp.connector import Connection


class UnsentData:
    """Tracks the plain connections of a session that uses `response_class`."""

    def __init__(self) -> None:
        self._transports = transports = WeakSet[asyncio.Transport]()

        class Response(aiohttp.ClientResponse):
            async def start(self, connection: Connection) -> aiohttp.ClientResponse:
                # A TLS transport cannot be inspected once it is closed.
                if (transport := connection.transport) and self.url.scheme == "http":
                    transports.add(transport)
                return await super().start(connection)

        self.response_class: Final[type[aiohttp.ClientResponse]] = Response

    def discard(self) -> None:
        """Aborts each connection that still has data to send."""
        for transport in self._transports:
            if transport.get_write_buffer_size():
                transport.abort()
