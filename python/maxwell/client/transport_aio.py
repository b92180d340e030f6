"""HTTP and concurrency for the asyncio client. `transport_sync` has the same interface.

The connection of an upload that a node has stopped reading is closed here. aiohttp closes a
connection only after its buffer has drained, and does not wait for that. If the event loop ends
first, the socket leaks.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

import aiohttp
from yarl import URL

from maxwell.client import requests
from maxwell.client.keepalive import keep_alive
from maxwell.errors import NodeError
from maxwell.records.api.missing_nodes import MISSING_NODES_HEADER
from maxwell.records.api.node_address import Address, unreachable_error

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterable,
        AsyncIterator,
        Awaitable,
        Callable,
        Generator,
        Iterator,
    )

    from aiohttp.connector import Connection

ANSWER: Final = aiohttp.ClientTimeout(total=30, sock_connect=10)
"""Timeout for requests that the daemon should answer immediately."""
STREAM_TIMEOUT: Final = aiohttp.ClientTimeout(sock_connect=10)
LINE_BYTES_MAX: Final = 64 << 20
"""Maximum size of one line of the event stream. Status samples list every process."""


run_blocking = asyncio.to_thread
sleep = asyncio.sleep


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


class AsyncTransport:
    """A pool of `aiohttp` connections to one node."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._session: aiohttp.ClientSession | None = None
        self._unsent = UnsentData()

    async def close(self) -> None:
        """Closes open connections. Later requests reconnect."""
        session, self._session = self._session, None
        if session is not None:
            self._unsent.discard()
            await session.close()
            await asyncio.sleep(0)  # The event loop closes aborted sockets in its next iteration.

    @asynccontextmanager
    async def opened(
        self,
        method: str,
        path: str,
        body: bytes | AsyncIterable[bytes] | None = None,
        *,
        length: int | None = None,
        silence_max_s: float | None = None,
    ) -> AsyncGenerator[aiohttp.ClientResponse]:
        """Sends a request and yields the streaming response."""
        headers = None if length is None else {"Content-Length": str(length)}
        timeout = aiohttp.ClientTimeout(
            sock_connect=STREAM_TIMEOUT.sock_connect, sock_read=silence_max_s
        )
        with _translate_errors(self._address):
            response = await self._get_session().request(
                method, self._url(path), data=body, headers=headers, timeout=timeout
            )
        try:
            if response.status >= requests.ERROR_STATUS_MIN:
                raise requests.decode_error(self._address, await _reply(response))
            yield response
        finally:
            response.close()

    async def read_line(self, response: aiohttp.ClientResponse) -> bytes:
        """Returns the next line of a response; empty at its end."""
        with _translate_errors(self._address):
            return await response.content.readuntil(b"\n")

    async def read_chunk(self, response: aiohttp.ClientResponse) -> bytes:
        """Returns the next bytes of a response as soon as any arrive; empty at its end."""
        with _translate_errors(self._address):
            return await response.content.readany()

    async def exchange[T](self, call: requests.ApiRequest[T]) -> requests.RawResponse:
        """Sends a request once and reads the whole response."""
        timeout = STREAM_TIMEOUT if call.is_long_poll else ANSWER
        headers = {"Content-Type": "application/json"} if call.body else None
        url = self._url(call.path)
        with _translate_errors(self._address):
            async with self._get_session().request(
                call.method, url, data=call.body or None, headers=headers, timeout=timeout
            ) as response:
                return await _reply(response)

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            address = self._address
            # Each stream occupies a connection until it ends, so the pool is unlimited.
            if address.socket:
                connector = aiohttp.UnixConnector(address.socket, limit=0)
            elif address.is_remote:
                from maxwell.client.tls import context_for

                connector = aiohttp.TCPConnector(
                    limit=0, ssl=context_for(address), socket_factory=_tcp_socket
                )
            else:
                connector = aiohttp.TCPConnector(limit=0, socket_factory=_tcp_socket)
            self._session = aiohttp.ClientSession(
                connector=connector,
                headers=address.headers,
                read_bufsize=LINE_BYTES_MAX,
                response_class=self._unsent.response_class,
            )
        return self._session

    def _url(self, path: str) -> URL:
        return URL(f"{self._address.url}{path}", encoded=True)


async def file_body(blocks: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Makes a request body of a file's blocks, which are read outside the event loop."""
    while block := await asyncio.to_thread(next, blocks, b""):
        yield block


@asynccontextmanager
async def writing_input(
    write: Callable[[bytes], Awaitable[None]], data: bytes | None
) -> AsyncGenerator[None]:
    """Writes any `data` in a task, which is cancelled when the block ends."""
    writing = None if data is None else asyncio.ensure_future(write(data))
    try:
        yield
    finally:
        if writing is not None:
            writing.cancel()
            # The process may exit before reading all input.
            with suppress(NodeError, asyncio.CancelledError):
                await writing


async def read_while_writing(
    read: Callable[[], Awaitable[None]], write: Callable[[], Awaitable[None]] | None
) -> None:
    """Runs both functions at once. If one fails, the other is cancelled."""
    tasks = [asyncio.ensure_future(function()) for function in (read, write) if function]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def line_reader(response: aiohttp.ClientResponse) -> Callable[[], Awaitable[bytes]]:
    """Returns a function that reads the next line; empty once the connection ends or fails."""

    async def read() -> bytes:
        with suppress(aiohttp.ClientError, OSError):
            return await response.content.readline()
        return b""

    return read


def _tcp_socket(address: tuple[int, int, int, str, object]) -> socket.socket:
    return keep_alive(socket.socket(*address[:3]))


async def _reply(response: aiohttp.ClientResponse) -> requests.RawResponse:
    content = await response.read()
    return requests.RawResponse(
        response.status,
        content,
        response.headers.get("server", ""),
        response.headers.get(MISSING_NODES_HEADER, ""),
    )


@contextmanager
def _translate_errors(address: Address) -> Generator[None]:
    """Converts connection errors to `NodeError`."""
    try:
        yield
    except aiohttp.ClientSSLError as error:
        from maxwell.client.tls import tls_error

        raise tls_error(address, error.__cause__ or error) from error
    except aiohttp.ConnectionTimeoutError as error:
        raise unreachable_error(address, "timed out") from error
    except aiohttp.ClientConnectorError as error:
        raise unreachable_error(address, error.strerror) from error
    except (aiohttp.ClientError, asyncio.IncompleteReadError, OSError) as error:
        raise requests.connection_error(address, str(error) or type(error).__name__) from error
