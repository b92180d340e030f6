"""The TLS listener for remote clients. Detects plain HTTP clients to send them a clear error."""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from uvicorn.protocols.http.h11_impl import H11Protocol

from maxwell.node.http.certificate import ReloadingTlsContext

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.node.http.certificate import Certificate

HANDSHAKES_MAX: Final = 1_000
"""Maximum number of concurrent handshakes; further connections wait in the backlog."""
HANDSHAKE_TIMEOUT_S: Final = 30
"""Timeout for each of the first byte, the TLS handshake and the first request."""
ACCEPT_RETRY_S: Final = 1
"""Delay before retrying `accept` when file descriptors or memory run out."""
RELOAD_INTERVAL_S: Final = 60
"""Interval between checks for a renewed certificate."""
_HANDSHAKE: Final = b"\x16"
"""First byte of a TLS handshake. No HTTP request starts with it."""
_EXHAUSTED: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class RequestTimeoutProtocol(H11Protocol):
    """An HTTP protocol that closes connections that send no request within the timeout."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app_state = {"transport": transport}  # For `ModelKeyApp`.
        self.loop.call_later(HANDSHAKE_TIMEOUT_S, self._abort_if_idle)

    def _abort_if_idle(self) -> None:
        is_upgraded = self not in self.connections
        if self.cycle is None and not is_upgraded:  # pyright: ignore[reportUnnecessaryComparison]
            self.transport.abort()


class TlsListener:
    """Accepts connections, negotiates TLS and hands each to a new `protocol` instance."""

    def __init__(
        self,
        listener: socket.socket,
        certificate: Certificate,
        protocol: Callable[[], asyncio.Protocol],
    ) -> None:
        listener.setblocking(False)
        self._listener = listener
        self._tls = ReloadingTlsContext(certificate)
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._handshake_slots = asyncio.Semaphore(HANDSHAKES_MAX)

    async def serve_forever(self) -> None:
        """Accepts connections until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._reload_certificate())
            while True:
                await self._handshake_slots.acquire()
                tasks.create_task(self._handshake(await self._accept()))

    async def _accept(self) -> socket.socket:
        while True:
            try:
                return (await self._loop.sock_accept(self._listener))[0]
            except OSError as error:
                if error.errno in _EXHAUSTED:
                    await asyncio.sleep(ACCEPT_RETRY_S)
                # Otherwise the client disconnected before it was accepted.

    async def _handshake(self, connection: socket.socket) -> None:
        """Detects whether a client uses TLS and attaches the HTTP protocol."""
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                first = await self._first_byte(connection)
            context = self._tls.context if first == _HANDSHAKE else None
            await self._loop.connect_accepted_socket(
                self._protocol,
                connection,
                ssl=context,
                ssl_handshake_timeout=None if context is None else HANDSHAKE_TIMEOUT_S,
            )
        except Exception:
            # The client disconnected, timed out or rejected the certificate. No client error may
            # stop the listener.
            connection.close()
        finally:
            self._handshake_slots.release()

    async def _first_byte(self, connection: socket.socket) -> bytes:
        """Waits for the connection's first byte and returns it without consuming it."""
        woken = asyncio.Event()
        self._loop.add_reader(connection, woken.set)
        try:
            await woken.wait()
        finally:
            self._loop.remove_reader(connection)
        return connection.recv(1, socket.MSG_PEEK)

    async def _reload_certificate(self) -> None:
        """Periodically reloads the certificate if its files have changed."""
        while True:
            await asyncio.sleep(RELOAD_INTERVAL_S)
            problem = self._tls.reload()
            if problem is not None:
                with suppress(OSError):  # The terminal may be closed.
                    sys.stderr.write(f"maxwell: {problem}\n")
