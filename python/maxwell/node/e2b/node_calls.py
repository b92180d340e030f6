"""Calls the node API from inside its process, as a remote client would."""

from __future__ import annotations

from contextlib import closing
from copy import copy
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec

from maxwell.node.e2b.errors import E2bError, from_node
from maxwell.node.http.internal_request import InternalRequest
from maxwell.node.http.responses import encode
from maxwell.records.api.models import API, Error

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from starlette.types import ASGIApp


class NodeCalls:
    """A client of the node API with a tenant's `grant`, or with the operator's authority."""

    def __init__(self, app: ASGIApp, grant: str = "") -> None:
        self._app = app
        self.grant: Final = grant

    def through(self, middleware: Callable[[ASGIApp], ASGIApp]) -> NodeCalls:
        """Returns a client whose requests pass through `middleware`."""
        client = copy(self)
        client._app = middleware(self._app)
        return client

    def begin(
        self, method: str, path: str, query: Mapping[str, object] | None = None
    ) -> InternalRequest:
        """Starts a request whose body the caller writes. Empty parameters are omitted."""
        headers = [(b"authorization", f"Bearer {self.grant}".encode())] if self.grant else []
        given = {name: value for name, value in (query or {}).items() if value}
        scope = {
            "type": "http",
            "scheme": "http",
            "method": method,
            "path": f"{API}{path}",
            "query_string": urlencode(given).encode(),
            "headers": headers,
        }
        return InternalRequest(self._app, scope)

    async def open(
        self, method: str, path: str, body: object = None, query: Mapping[str, object] | None = None
    ) -> InternalRequest:
        """Sends a JSON request, and returns its successful response or raises `E2bError`."""
        request = self.begin(method, path, query)
        await request.write(b"" if body is None else encode(body), is_last=True)
        return await successful(request)

    async def ask[T](
        self,
        kind: type[T],
        method: str,
        path: str,
        body: object = None,
        query: Mapping[str, object] | None = None,
    ) -> T:
        """Calls `open`, and decodes the response."""
        with closing(await self.open(method, path, body, query)) as response:
            return msgspec.json.decode(await response.read_all(), type=kind)


async def successful(request: InternalRequest) -> InternalRequest:
    """Waits for a response. If it is an error, closes it and raises `E2bError`."""
    try:
        if (status := await request.status()) < HTTPStatus.BAD_REQUEST:
            return request
        body = await request.read_all()
    except BaseException:
        request.close()
        raise
    request.close()
    try:
        raise from_node(msgspec.json.decode(body, type=Error), status)
    except msgspec.DecodeError:
        raise E2bError(status, body[:1_000].decode(errors="replace")) from None


class JsonLines[T]:
    """Decodes a response that has one record per line. The creator must call `close`."""

    def __init__(self, response: InternalRequest, kind: type[T]) -> None:
        self._response = response
        self._decode = msgspec.json.Decoder(kind).decode
        self._buffer = bytearray()
        self.close: Final = response.close

    async def next(self) -> T:
        """Returns the next record; raises `E2bError` if the response ends. May be cancelled."""
        while (end := self._buffer.find(b"\n")) < 0:
            if not (part := await self._response.read()):
                raise E2bError(HTTPStatus.BAD_GATEWAY, "lost the connection to the sandbox")
            self._buffer += part
        line = self._buffer[:end]
        del self._buffer[: end + 1]
        return self._decode(line)
