"""Relays a model call between a client of the API process and the gateway, without buffering it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import h11

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

    from maxwell.node.http.gateway_link import GatewayLink
    from maxwell.node.http.key_service import CallRoute
    from maxwell.node.http.reply_deliveries import Delivery

MOUNT: Final = "/gateway"
_HOP_HEADERS: Final = frozenset({b"connection", b"keep-alive", b"expect", b"upgrade", b"server"})
_KEEP_ALIVE: Final = (b"connection", b"keep-alive")
"""Tells the gateway which HTTP library a client uses, and so what restarts its timeout."""
_NO_BUFFERING: Final = (b"x-accel-buffering", b"no")
"""Keeps nginx from holding back a stream."""


async def relay_call(
    key: str,
    route: CallRoute,
    scope: Scope,
    receive: Receive,
    send: Send,
    *,
    delivery: Delivery,
) -> bool:
    """Replaces `key` with the gateway's own, and returns whether a response has begun."""
    link = route.link
    keys, http = (key.encode(), route.gateway_key.encode()), h11.Connection(h11.CLIENT)
    target: bytes = scope["raw_path"].removeprefix(MOUNT.encode())
    target += scope["query_string"] and b"?" + scope["query_string"]
    headers = [(n, v.replace(*keys)) for n, v in scope["headers"] if n not in _HOP_HEADERS]
    if _KEEP_ALIVE in scope["headers"]:
        headers.append(_KEEP_ALIVE)
    try:
        head = h11.Request(method=scope["method"], target=target.replace(*keys), headers=headers)
        await link.connect(http.send(head))
    except OSError, h11.ProtocolError:
        link.abort()
        return False
    upload = asyncio.create_task(_upload(http, link, receive, delivery))
    has_begun = False
    try:
        while True:
            match event := http.next_event():
                case h11.InformationalResponse(status_code=status, reason=reason):
                    # ASGI has no interim responses.
                    scope["state"]["transport"].write(b"HTTP/1.1 %d %b\r\n\r\n" % (status, reason))
                case h11.Response(status_code=status):
                    has_begun, headers = True, _response_headers(event, scope, *keys)
                    start = {"status": status, "headers": headers}
                    await send({"type": "http.response.start", **start})
                case h11.Data(data=data):
                    await send({"type": "http.response.body", "body": data, "more_body": True})
                case h11.EndOfMessage():
                    await send({"type": "http.response.body"})
                    return True
                case h11.ConnectionClosed():
                    return has_begun
                case _:
                    http.receive_data(await link.receive())
    except OSError, h11.ProtocolError:
        return has_begun  # The server closes the connection of an unfinished response.
    finally:
        upload.cancel()
        link.abort()


async def _upload(
    http: h11.Connection, link: GatewayLink, receive: Receive, delivery: Delivery
) -> None:
    """Sends the request's body, and disconnects when the client does."""
    delivery.abort_upload = link.abort
    while (message := await receive())["type"] == "http.request":
        with suppress(OSError, h11.ProtocolError):  # The gateway may have answered early.
            body = message.get("body")
            data = http.send(h11.Data(data=body)) if body else b""
            if not message.get("more_body"):
                delivery.abort_upload = None
                data += http.send(h11.EndOfMessage())
            await link.send(data)
    link.abort()


def _response_headers(
    response: h11.Response, scope: Scope, key: bytes, gateway_key: bytes
) -> list[tuple[bytes, bytes]]:
    """Also rewrites the URL at which a Gemini client continues an upload."""
    host = dict(scope["headers"])[b"host"]
    inner = b"http://%b/%b" % (host, gateway_key)
    outer = b"%b://%b%b/%b" % (scope["scheme"].encode(), host, MOUNT.encode(), key)
    headers = [(n, v.replace(inner, outer)) for n, v in response.headers if n not in _HOP_HEADERS]
    return headers if _NO_BUFFERING in headers else [*headers, _NO_BUFFERING]
