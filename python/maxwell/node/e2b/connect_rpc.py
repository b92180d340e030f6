"""The Connect protocol with JSON messages, in which SDKs call a sandbox's guest.

A unary call is a plain POST. In a stream, each message follows a flag byte and a four-byte length,
and a message with the flag 2 ends the response and carries its error.
"""

from __future__ import annotations

import struct
from base64 import b64decode
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.responses import StreamingResponse

from maxwell.node.e2b.bodies import BODY_BYTES_MAX, decode_json, read_json, require_size
from maxwell.node.e2b.errors import invalid, unsupported
from maxwell.node.http.responses import encode

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable

    from starlette.requests import Request
    from starlette.types import Receive, Scope, Send

    from maxwell.node.e2b.errors import E2bError
    from maxwell.node.e2b.sandbox import Sandbox

STREAM_TYPE: Final = "application/connect+json"
_ENVELOPE: Final = struct.Struct(">BI")
_END: Final = 2


class GuestRequest(NamedTuple):
    """A request to a sandbox's guest."""

    request: Request
    sandbox: Sandbox

    @property
    def user(self) -> str:
        """The user that the request names, or else the sandbox's default."""
        query = self.request.query_params
        if query.get("username") or "signature" in query:  # A signature covers no header.
            return query.get("username") or self.sandbox.record.user
        scheme, _, credentials = self.request.headers.get("authorization", "").partition(" ")
        try:
            name = b64decode(credentials).decode().partition(":")[0] if scheme == "Basic" else ""
        except ValueError:
            raise invalid("the Authorization header is not valid Basic authentication") from None
        return name or self.sandbox.record.user

    async def message[T](self, kind: type[T]) -> T:
        """Returns the only message of a unary or streaming request."""
        if not self.request.headers.get("content-type", "").startswith(STREAM_TYPE):
            return await read_json(self.request, kind, BODY_BYTES_MAX)
        found = None
        async for data in read_envelopes(self.request.stream()):
            if found is not None:
                raise invalid("the request has more than one message")
            found = data
        return decode_json(found or b"{}", kind)


type UnaryMethod = Callable[[GuestRequest], Awaitable[object]]
type StreamMethod = Callable[[GuestRequest], Awaitable[AsyncGenerator[object]]]
"""Reads the request, and returns the messages of the response."""


async def read_envelopes(parts: AsyncIterable[bytes]) -> AsyncGenerator[bytearray]:
    """Yields the messages of a streaming request; raises `E2bError` if it is malformed."""
    buffer = bytearray()
    async for part in parts:
        buffer += part
        while len(buffer) >= _ENVELOPE.size:
            flags, length = _ENVELOPE.unpack_from(buffer)
            if flags:
                raise unsupported("compressed Connect messages")
            require_size(length, BODY_BYTES_MAX)
            if len(buffer) < (end := _ENVELOPE.size + length):
                break
            yield buffer[_ENVELOPE.size : end]
            del buffer[:end]
    if buffer:
        raise invalid("the request ends inside a message")


def end_of_stream(error: E2bError | None) -> bytes:
    return _envelope({} if error is None else {"error": error.connect_error()}, _END)


def _envelope(message: object, flags: int = 0) -> bytes:
    data = encode(message)
    return _ENVELOPE.pack(flags, len(data)) + data


class MessageStream(StreamingResponse):
    """A streaming response. `explain` turns an exception into the error that ends it."""

    def __init__(
        self, messages: AsyncGenerator[object], explain: Callable[[Exception], Awaitable[E2bError]]
    ) -> None:
        self._messages, self._explain = messages, explain
        super().__init__(self._envelopes(), media_type=STREAM_TYPE)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._messages):
            await super().__call__(scope, receive, send)

    async def _envelopes(self) -> AsyncGenerator[bytes]:
        error = None
        try:
            async for message in self._messages:
                yield _envelope(message)
        except Exception as cause:
            error = await self._explain(cause)
        yield end_of_stream(error)
