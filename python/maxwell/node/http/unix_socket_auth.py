"""Restricts the Unix socket to its owner by peer credentials, in addition to its mode."""

from __future__ import annotations

import os
import socket
import struct
from typing import TYPE_CHECKING, Final

from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from maxwell.errors import NodeError
from maxwell.node.http.responses import error_response

if TYPE_CHECKING:
    import asyncio

    from starlette.types import Receive, Scope, Send

_CREDENTIALS: Final = struct.Struct("3i")
"""Layout of `struct ucred`: the peer's PID, UID and GID at connection time."""


class PeerAuthProtocol(HttpToolsProtocol):
    """Serves HTTP to the daemon's user and root, and returns 403 to other users.

    httptools is faster than h11, but does not limit headers. It also drops the body of a request
    that offers HTTP/2, rejects bare line feeds, and sends chunks to clients of HTTP/1.0. The
    connections of other users and of such clients therefore go to h11.
    """

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if peer_uid(transport.get_extra_info("socket")) not in (os.getuid(), 0):
            self.app = _refuse

    def data_received(self, data: bytes | memoryview) -> None:
        is_first = not self.scope
        is_unusual = is_first and not _is_plain_http_1_1(bytes(data))
        if not (is_unusual or self.app is _refuse):
            super().data_received(data)
            return
        self.connections.discard(self)
        protocol = H11Protocol(self.config, self.server_state, self.app_state)
        protocol.app = self.app
        protocol.connection_made(self.transport)
        self.transport.set_protocol(protocol)
        protocol.data_received(bytes(data))


def _is_plain_http_1_1(data: bytes) -> bool:
    head, end, _ = data.partition(b"\r\n\r\n")
    return bool(end) and b" HTTP/1.1\r\n" in head and b"\r\nupgrade:" not in head.lower()


def peer_uid(connection: socket.socket) -> int:
    """Returns the UID of a Unix socket's peer."""
    size = _CREDENTIALS.size
    data = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
    return _CREDENTIALS.unpack(data)[1]


async def _refuse(scope: Scope, receive: Receive, send: Send) -> None:
    error = NodeError(
        "permission denied: only the node's owner can use its Unix socket",
        code="MX2004",
        hint="connect with the node's URL and token instead",
    )
    await error_response(error, 403)(scope, receive, send)
