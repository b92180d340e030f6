"""Streams the response to a GET request that a handler sends to its own application."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import TYPE_CHECKING

import msgspec

from maxwell.api.models import Error
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from starlette.types import Message, Scope


async def internal_get(scope: Scope, path: str, query: str = "") -> AsyncGenerator[bytes]:
    """Yields the body. The request has the grant of the request that `scope` describes.

    Raises:
        NodeError: the response is an error, or is incomplete.
    """
    incoming: asyncio.Queue[Message] = asyncio.Queue()
    incoming.put_nowait({"type": "http.request"})  # A stream then waits for a disconnect.
    outgoing: asyncio.Queue[Message | Exception] = asyncio.Queue(1)
    request = {"path": path, "raw_path": path.encode(), "query_string": query.encode()}

    async def serve() -> None:
        try:
            await scope["app"]({**scope, **request}, incoming.get, outgoing.put)
        except Exception as error:
            await outgoing.put(error)
        else:
            await outgoing.put(EOFError())

    serving = asyncio.create_task(serve())
    is_error, error_body = False, b""
    try:
        while True:
            if isinstance(message := await outgoing.get(), Exception):
                raise NodeError("the response broke off", code="MX2001") from message
            if message["type"] == "http.response.start":
                is_error = message["status"] != HTTPStatus.OK
                continue
            if is_error:
                error_body += message.get("body", b"")
            elif body := message.get("body"):
                yield body
            if not message.get("more_body"):
                break
        await outgoing.get()  # Lets the handler release what it holds.
    finally:
        serving.cancel()
    if is_error:
        reported = msgspec.json.decode(error_body, type=Error)
        raise NodeError(reported.message, code=reported.code)
