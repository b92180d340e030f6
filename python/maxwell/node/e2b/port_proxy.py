"""Forwards an HTTP request to a port of a sandbox, over a connection of its own."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import h11

from maxwell.errors import NodeError
from maxwell.node.e2b.errors import E2bError, as_e2b_error
from maxwell.node.e2b.node_calls import successful
from maxwell.node.http.responses import encode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from starlette.types import Receive, Scope, Send

    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.http.internal_request import InternalRequest

PORT_WAIT_S: Final = 3
RESUMED_WAIT_S: Final = 10
"""The wait of a request that has resumed its sandbox."""
_RETRY_S: Final = 0.5
_HEAD_BYTES_MAX: Final = 256 << 10
_HOP_HEADERS: Final = frozenset({b"connection", b"keep-alive", b"upgrade", b"expect", b"te"})
_OWN_HEADERS: Final = frozenset({b"x-api-key", b"x-access-token", b"e2b-traffic-access-token"})
"""The endpoint's credentials, which a sandbox's server must not receive."""


class PortClosed(E2bError):
    """Nothing listens on a port. SDKs match the words."""

    def __init__(self, port: int) -> None:
        super().__init__(
            HTTPStatus.BAD_GATEWAY, f"the sandbox is running but port is not open: {port}"
        )


async def connect_port(sandbox: Sandbox, port: int) -> InternalRequest:
    """Returns a TCP connection into a sandbox; raises `E2bError`."""
    try:
        return await successful(sandbox.node.begin("POST", f"{sandbox.path}/ports/{port}"))
    except E2bError as error:
        if (error.status, error.node_code) == (HTTPStatus.BAD_GATEWAY, "MX2005"):
            raise PortClosed(port) from None
        raise


async def await_port(sandbox: Sandbox, port: int) -> InternalRequest:
    """Like `connect_port`, but waits briefly for a server that is still starting."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + (RESUMED_WAIT_S if sandbox.is_paused else PORT_WAIT_S)
    while loop.time() < deadline_s:
        with suppress(PortClosed):
            return await connect_port(sandbox, port)
        await asyncio.sleep(_RETRY_S)
    return await connect_port(sandbox, port)


def forwarded_headers(
    headers: Iterable[tuple[bytes, bytes]], sandbox: Sandbox, port: int
) -> list[tuple[bytes, bytes]]:
    """Removes the endpoint's credentials from a request, and applies the sandbox's `Host`."""
    host = sandbox.record.request_host.replace("${PORT}", str(port)).encode()
    kept = [(name, value) for name, value in headers if name not in _OWN_HEADERS]
    return [(name, host if host and name == b"host" else value) for name, value in kept]


class PortProxy:
    """An ASGI application that serves one request from an open `connection`, and closes it.

    The response of a `run_code` call (`runs_code`) ends with an error event if it is interrupted.
    """

    def __init__(
        self, sandbox: Sandbox, port: int, connection: InternalRequest, *, runs_code: bool = False
    ) -> None:
        self._runs_code, self._is_at_line_start = runs_code, True
        self._sandbox, self._port, self._connection = sandbox, port, connection
        self._http = h11.Connection(h11.CLIENT, _HEAD_BYTES_MAX)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with closing(self._connection):
            await self._write(self._request(scope))
            upload = asyncio.create_task(self._copy_request(receive))
            try:
                await self._copy_response(send)
            except h11.RemoteProtocolError as error:
                message = f"port {self._port} of the sandbox sent no valid HTTP response: {error}"
                raise E2bError(HTTPStatus.BAD_GATEWAY, message[:300]) from None
            except NodeError as error:
                has_started = self._http.their_state is h11.SEND_BODY
                if not (self._runs_code and has_started and self._is_at_line_start):
                    raise
                text = as_e2b_error(error).message
                event = {"type": "error", "name": "Interrupted", "value": text, "traceback": text}
                await send({"type": "http.response.body", "body": encode(event) + b"\n"})
            finally:
                upload.cancel()

    def _request(self, scope: Scope) -> h11.Request:
        headers = forwarded_headers(scope["headers"], self._sandbox, self._port)
        headers = [(name, value) for name, value in headers if name not in _HOP_HEADERS]
        if not any(name == b"host" for name, _ in headers):
            headers.append((b"host", b"localhost"))
        query = scope["query_string"]
        return h11.Request(
            method=scope["method"],
            target=scope["raw_path"] + (b"?" + query if query else b""),
            headers=[*headers, (b"connection", b"close")],
        )

    async def _write(self, event: h11.Event) -> None:
        if data := self._http.send(event):
            await self._connection.write(data)

    async def _copy_request(self, receive: Receive) -> None:
        """Sends the body, and closes the connection when the client leaves."""
        while (message := await receive())["type"] == "http.request":
            with suppress(h11.LocalProtocolError):  # The server has already failed.
                if body := message.get("body"):
                    await self._write(h11.Data(data=body))
                if not message.get("more_body"):
                    await self._write(h11.EndOfMessage())
        self._connection.close()

    async def _copy_response(self, send: Send) -> None:
        while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                self._http.receive_data(await self._connection.read())
            elif isinstance(event, h11.Response):
                dropped = {*_HOP_HEADERS, b"transfer-encoding", b"server"}
                headers = [(name, value) for name, value in event.headers if name not in dropped]
                status = event.status_code
                await send({"type": "http.response.start", "status": status, "headers": headers})
            elif isinstance(event, h11.Data):
                body = bytes(event.data)
                self._is_at_line_start = body.endswith(b"\n")
                await send({"type": "http.response.body", "body": body, "more_body": True})
            elif not isinstance(event, h11.InformationalResponse):
                raise h11.RemoteProtocolError("the connection was closed")
        await send({"type": "http.response.body", "body": b""})
