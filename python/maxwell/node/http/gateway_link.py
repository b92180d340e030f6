"""Connections that carry one model call from the API process to a gateway."""

from __future__ import annotations

import asyncio
from typing import Final, Protocol
from weakref import WeakKeyDictionary

_READ_BYTES: Final = 1 << 16
_CONNECTING_MAX: Final = 64
"""The gateway drops connections if too many have yet to send their key."""


class GatewayLink(Protocol):
    """A byte stream to a gateway on any node. Its coroutines raise `OSError`."""

    async def connect(self, head: bytes) -> None:
        """Begins the stream with the head of a request."""
        ...

    async def send(self, data: bytes) -> None:
        """Sends more of the request."""
        ...

    async def receive(self) -> bytes:
        """Returns the next part of the response, which is empty at its end."""
        ...

    def abort(self) -> None:
        """Ends the stream, which tells the gateway that its client has left."""
        ...


class LocalLinks:
    """Creates the links to this node's gateway."""

    def __init__(self) -> None:
        self._connecting = asyncio.Semaphore(_CONNECTING_MAX)
        self._keys: WeakKeyDictionary[_LocalLink, str] = WeakKeyDictionary()

    def to(self, port: int, gateway_key: str) -> GatewayLink:
        link = _LocalLink(port, self._connecting)
        self._keys[link] = gateway_key
        return link

    def open_keys(self) -> frozenset[str]:
        """Returns the gateway keys of the calls whose replies are still being read."""
        return frozenset(key for link, key in self._keys.items() if link.is_open)


class _LocalLink:
    _reader: asyncio.StreamReader

    def __init__(self, port: int, connecting: asyncio.Semaphore) -> None:
        self._port, self._connecting = port, connecting
        self._writer: asyncio.StreamWriter | None = None

    @property
    def is_open(self) -> bool:
        return self._writer is not None and not self._writer.is_closing()

    async def connect(self, head: bytes) -> None:
        async with self._connecting:
            self._reader, self._writer = await asyncio.open_connection("127.0.0.1", self._port)
            self._writer.write(head)

    async def send(self, data: bytes) -> None:
        if self._writer is None:
            raise ConnectionError
        self._writer.write(data)
        await self._writer.drain()

    async def receive(self) -> bytes:
        return b"" if self._writer is None else await self._reader.read(_READ_BYTES)

    def abort(self) -> None:
        if self._writer is not None:
            self._writer.transport.abort()
