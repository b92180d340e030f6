"""Sends a request to an ASGI application in this process, and streams both bodies."""

from __future__ import annotations

import asyncio
from contextlib import closing
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.datastructures import Headers

from maxwell.errors import NodeError
from maxwell.node.async_tasks import spawn
from maxwell.records.api.models import Error

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from starlette.types import ASGIApp, Message, Scope

_handlers: Final[set[asyncio.Task[None]]] = set()


class InternalRequest:
    """One request and its response. The creator must call `close`.

    The application runs as a task. `_incoming` and `_outgoing` each hold one ASGI message, to or
    from it, and a writer waits until its last one was taken. `_changed` wakes both sides.

    Attributes:
        headers: those of the response, once `status` has returned.
    """

    def __init__(self, app: ASGIApp, scope: Scope) -> None:
        self.headers = Headers()
        self._status = 0
        self._incoming: Message | None = None
        self._outgoing: Message | None = None
        self._is_closed = self._is_complete = False
        self._error: Exception | None = None
        self._changed = asyncio.Event()
        spawn(_handlers, self._serve(app, scope))

    async def write(self, data: bytes, *, is_last: bool = False) -> None:
        """Sends a part of the body, or drops it if the application has finished.

        A response that arrives before `status` is called counts as finished, because the
        application would wait for it to be read.
        """
        while self._incoming is not None:
            if not self._is_open or (self._outgoing is not None and not self._status):
                return
            await self._changed.wait()
        self._incoming = {"type": "http.request", "body": data, "more_body": not is_last}
        self._notify()

    async def status(self) -> int:
        """Waits for the response's status; raises `NodeError` if there is none."""
        if not self._status:
            message = await self._next_message()
            self._status, self.headers = message["status"], Headers(raw=message.get("headers", []))
        return self._status

    async def read(self) -> bytes:
        """Returns the next part of the body, or nothing at its end. Cancelling it loses no data.

        Raises:
            NodeError: the response is incomplete.
        """
        await self.status()
        while not self._is_complete:
            message = await self._next_message()
            self._is_complete = not message.get("more_body")
            if body := message.get("body"):
                return bytes(body)
        return b""

    async def read_all(self) -> bytes:
        parts: list[bytes] = []
        while part := await self.read():
            parts.append(part)
        return b"".join(parts)

    def close(self) -> None:
        """Disconnects. The handler is not cancelled, because it may be moving credits."""
        self._is_closed = True
        self._notify()

    @property
    def _is_open(self) -> bool:
        return not (self._is_closed or self._error)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _next_message(self) -> Message:
        while (message := self._outgoing) is None:
            if not self._is_open:
                raise NodeError("the response broke off", code="MX2001") from self._error
            await self._changed.wait()
        self._outgoing = None
        self._notify()
        return message

    async def _serve(self, app: ASGIApp, scope: Scope) -> None:
        try:
            await app(scope, self._receive, self._send)
        except Exception as error:
            self._error = error
        finally:
            self._error = self._error or EOFError()  # Even on success: no message can follow.
            self._notify()

    async def _receive(self) -> Message:
        while (message := self._incoming) is None or self._is_closed:
            if self._is_closed:
                return {"type": "http.disconnect"}
            await self._changed.wait()
        self._incoming = None
        self._notify()
        return message

    async def _send(self, message: Message) -> None:
        while self._outgoing is not None and not self._is_closed:
            await self._changed.wait()
        self._outgoing = message
        self._notify()


async def internal_get(scope: Scope, path: str, query: str = "") -> AsyncGenerator[bytes]:
    """Yields the body. The request has the grant of the request that `scope` describes.

    Raises:
        NodeError: the response is an error, or is incomplete.
    """
    target = {"path": path, "raw_path": path.encode(), "query_string": query.encode()}
    with closing(InternalRequest(scope["app"], {**scope, **target})) as request:
        await request.write(b"", is_last=True)
        if await request.status() != HTTPStatus.OK:
            reported = msgspec.json.decode(await request.read_all(), type=Error)
            raise NodeError(reported.message, code=reported.code)
        while part := await request.read():
            yield part


async def internal_json[T](scope: Scope, path: str, kind: type[T], query: str = "") -> T:
    """Like `internal_get`, but decodes the whole body."""
    body = b"".join([part async for part in internal_get(scope, path, query)])
    return msgspec.json.decode(body, type=kind)
