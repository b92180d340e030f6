"""Relays a WebSocket connection to a port of a sandbox, without interpreting its frames."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, cast

import h11

from maxwell.errors import MaxwellError
from maxwell.node.e2b.errors import as_e2b_error
from maxwell.node.e2b.port_proxy import await_port, forwarded_headers

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.types import Scope

    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.http.internal_request import InternalRequest

_READ_BYTES: Final = 64 << 10
_SWITCHED: Final = b"HTTP/1.1 101"


def tunnel_protocol(
    route: Callable[[Scope], Awaitable[tuple[Sandbox, int]]],
) -> type[asyncio.Protocol]:
    """Returns the class to which uvicorn hands a connection and its upgrade request.

    `route` authorizes the request, and returns its sandbox and port.
    """

    class Tunnel(asyncio.StreamReaderProtocol):
        def __init__(self, **_: object) -> None:
            super().__init__(asyncio.StreamReader(), serve)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, MaxwellError):
            try:
                connection = await _open(route, reader, writer)
            except Exception as cause:
                writer.write(_refusal(cause))
                return
            with closing(connection):
                await _relay(reader, writer, connection)

    return Tunnel


async def _open(
    route: Callable[[Scope], Awaitable[tuple[Sandbox, int]]],
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> InternalRequest:
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(await reader.readuntil(b"\r\n\r\n"))
    request = cast("h11.Request", parser.next_event())
    scope = {
        "type": "http",
        "scheme": "https" if writer.get_extra_info("sslcontext") else "http",
        "client": (writer.get_extra_info("peername") or ("", 0))[:2],
        "headers": list(request.headers),
    }
    sandbox, port = await route(scope)
    headers = forwarded_headers(request.headers, sandbox, port)
    head = h11.Request(method=request.method, target=request.target, headers=headers)
    connection = await await_port(sandbox, port)
    await connection.write(h11.Connection(h11.CLIENT).send(head))
    return connection


async def _relay(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: InternalRequest
) -> None:
    is_upgraded = asyncio.Event()

    async def upload() -> None:
        with closing(connection), suppress(OSError):
            # After a refusal, a reverse proxy would send requests for other sandboxes here.
            while (data := await reader.read(_READ_BYTES)) and is_upgraded.is_set():
                await connection.write(data)

    task, start = asyncio.create_task(upload()), b""
    try:
        while data := await connection.read():
            start += data[: len(_SWITCHED) - len(start)]
            if start == _SWITCHED:
                is_upgraded.set()
            writer.write(data)
            await writer.drain()
    finally:
        task.cancel()


def _refusal(cause: Exception) -> bytes:
    response = as_e2b_error(cause).response()
    status = HTTPStatus(response.status_code)
    lines = [f"HTTP/1.1 {status.value} {status.phrase}", "connection: close"]
    lines += [f"{name}: {value}" for name, value in response.headers.items()]
    return "\r\n".join([*lines, "", ""]).encode() + bytes(response.body)
