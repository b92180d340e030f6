"""Proxies a client's request to a peer, streaming the body in both directions.

The relay streams only responses, so the peer downloads the request body from the proxying node:

1. `ProxyClient` copies the body into a `_BodyPipe`, and sends an `_Envelope` to `ProxyServer`.
2. That fetches the body from `_serve_body` into a pipe of its own, from which the handler reads.
3. The handler's response returns as frames: `HEAD`, any `DATA`, and `END`. Keep-alive frames let
   each side detect the loss of the other during a long poll.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import struct
from contextlib import aclosing, suppress
from enum import IntEnum
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec
from nats.errors import Error as NatsError
from starlette.responses import Response
from starlette.routing import Route

from maxwell.cluster.core.outdated_peers import outdated_peers_error
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.async_tasks import spawn, within
from maxwell.node.http.grant_auth import OPERATOR_FILES
from maxwell.node.http.responses import ClosingStreamingResponse, encode, error_response
from maxwell.records.api.models import API

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from starlette.requests import Request
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from maxwell.cluster.member import Member

PROXY_PATH: Final = "/v1/cluster/proxy"
KEEP_ALIVE_S: Final = 2.0
IDLE_TIMEOUT_S: Final = 20.0
"""A peer that sends no frame for this long is considered down."""
_PART_BYTES: Final = 256 << 10
"""A body is encrypted in parts, because a task list can make it large."""
_PATHS_WITH_ENV: Final = re.compile(rf"{API}/processes(/[^/]+/exec)?")
"""The POST requests whose bodies have environment variables, and are therefore encrypted."""
_LISTINGS_WITH_ENV: Final = re.compile(rf"{API}/processes/[^/]+/exec")
_FRAME_HEADER: Final = struct.Struct(">BI")


class Frame(IntEnum):
    """The frame types of a proxied response."""

    KEEP_ALIVE = 0
    HEAD = 1
    DATA = 2
    END = 3


def encode_frame(kind: Frame, data: bytes = b"") -> bytes:
    return _FRAME_HEADER.pack(kind, len(data)) + data


async def read_frames(chunks: AsyncIterator[bytes]) -> AsyncIterator[tuple[int, bytes]]:
    """Yields the type and data of each complete frame; raises `TimeoutError` on a stall."""
    buffer = bytearray()
    while True:
        async with asyncio.timeout(IDLE_TIMEOUT_S):
            chunk = await anext(chunks, b"")
        if not chunk:
            return
        buffer += chunk
        while len(buffer) >= _FRAME_HEADER.size:
            kind, length = _FRAME_HEADER.unpack_from(buffer)
            end = _FRAME_HEADER.size + length
            if len(buffer) < end:
                break
            yield kind, bytes(buffer[_FRAME_HEADER.size : end])
            del buffer[:end]


class _Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """A proxied request, without its body."""

    source: str
    id: str
    method: str
    path: str
    query: bytes
    length: bytes | None
    grant: str | None
    """The client's grant token, or None for the operator."""
    files: tuple[str, ...]
    """Digests of files to download before serving the request."""
    key_check: str = ""
    """Set if the body, or a successful response to GET, is encrypted. See `EnvEncryption`."""
    confirms_end: bool = False
    """Whether to ask if the body was whole. The relay ends an interrupted stream like any other."""


class _BodyPipe:
    """Passes a request body between two tasks, with backpressure. An empty chunk ends the body."""

    def __init__(self, *, is_encrypted: bool = False) -> None:
        self.is_encrypted: Final = is_encrypted
        self._chunks: asyncio.Queue[bytes] = asyncio.Queue(1)
        self._has_end = False  # The writer has reached the end of the body.
        self.is_closed = False  # One side has left, possibly before that end.
        self.is_complete = False  # `stream` has passed on the whole body.

    async def write(self, chunk: bytes) -> None:
        await self._chunks.put(chunk)
        self._has_end = not chunk

    def close(self) -> None:
        self.is_closed = True
        with suppress(asyncio.QueueFull):
            self._chunks.put_nowait(b"")

    async def read(self) -> bytes:
        return b"" if self.is_closed and self._chunks.empty() else await self._chunks.get()

    async def stream(self) -> AsyncIterator[bytes]:
        while chunk := await self.read():
            yield chunk
        self.is_complete = self._has_end

    async def receive(self) -> Message:
        chunk = await self.read()
        if self.is_closed and not chunk:
            return {"type": "http.disconnect"}
        return {"type": "http.request", "body": chunk, "more_body": bool(chunk)}


class ProxyClient:
    """Sends client requests to peers."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._bodies: dict[str, _BodyPipe] = {}
        self.peer_routes: Final = [
            Route(f"{PROXY_PATH}/{{id}}", self._serve_body),
            Route(f"{PROXY_PATH}/{{id}}/end", self._confirm_end),
        ]

    def to(
        self,
        node: str,
        *,
        grant: str | None,
        unreachable: NodeError,
        body: bytes | None = None,
        files: tuple[str, ...] = (),
    ) -> ASGIApp:
        """Returns an application that proxies one request.

        Args:
            grant: the token that limits the request, or None for the operator's authority.
            unreachable: the error to respond with if the peer is down.
            body: replaces a request body that the caller has already read.
            files: digests of uploads that the peer needs.
        """

        async def proxy(scope: Scope, receive: Receive, send: Send) -> None:
            paths = {"POST": _PATHS_WITH_ENV, "GET": _LISTINGS_WITH_ENV}.get(scope["method"])
            has_env = paths and paths.fullmatch(scope["path"])
            try:
                key_check = self._member.env.key_check() if has_env else ""
            except MaxwellError as refusal:
                await error_response(refusal)(scope, receive, send)
                return
            envelope = _Envelope(
                source=self._member.name,
                id=secrets.token_hex(16),
                method=scope["method"],
                path=scope["path"],
                query=scope["query_string"],
                length=dict(scope["headers"]).get(b"content-length") if body is None else None,
                grant=grant,
                files=files,
                key_check=key_check,
                confirms_end=scope["method"] == "PUT",
            )
            pipe = self._bodies[envelope.id] = _BodyPipe(is_encrypted=bool(key_check))
            upload = asyncio.create_task(_copy_request(receive, pipe, body))
            download = asyncio.create_task(self._copy_response(node, envelope, send, unreachable))
            try:
                await asyncio.wait((upload, download), return_when=asyncio.FIRST_COMPLETED)
                if download.done() and (error := download.result()) is not None:
                    await error_response(error)(scope, receive, send)
            finally:
                upload.cancel()
                download.cancel()
                self._bodies.pop(envelope.id).close()

        return proxy

    async def _copy_response(
        self, node: str, envelope: _Envelope, send: Send, unreachable: NodeError
    ) -> MaxwellError | None:
        """Relays a peer's response. Returns an error, or raises it if the response has started."""
        ring = self._member.reconciler.membership.ring
        if node in ring.outdated:
            return outdated_peers_error(ring)
        pipe, has_started = self._bodies[envelope.id], False
        head: Message | None = None
        chunks, is_encrypted = None, False
        try:
            path = f"{PROXY_PATH}?request={quote(encode(envelope))}"
            _, chunks = await self._member.relay.stream(node, path, may_stall=True)
            async for kind, data in read_frames(chunks):
                if kind == Frame.HEAD:
                    head = decoded = msgspec.msgpack.decode(data)
                    is_encrypted = _has_encrypted_response(envelope, decoded)
                elif is_encrypted and data:
                    data = await _convert(self._member.env.decrypt_stream, data)
                elif kind == Frame.KEEP_ALIVE and pipe.is_closed and not pipe.is_complete:
                    break  # The transfer of the request body timed out.
                has_body = kind in (Frame.DATA, Frame.END)
                # Withhold the status of a wait, so that a failure can still be reported.
                is_withheld = envelope.path.endswith("/wait")
                if head is not None and (has_body or not is_withheld):
                    await send(head)
                    head, has_started = None, True
                if has_body:
                    await send(_body_message(data, has_more=kind == Frame.DATA))
                if kind == Frame.END:
                    return None
        except MaxwellError, TimeoutError, NatsError:
            pass
        finally:
            if chunks is not None:
                await chunks.aclose()
        if has_started:
            raise unreachable
        return unreachable

    async def _serve_body(self, request: Request) -> ASGIApp:
        pipe = self._bodies.get(request.path_params["id"])
        if pipe is None:
            raise NodeError("the client has disconnected")
        chunks = pipe.stream()
        if pipe.is_encrypted:
            chunks = self._member.env.encrypt_stream(chunks)
        return ClosingStreamingResponse(chunks, "application/octet-stream", pipe.close)

    async def _confirm_end(self, request: Request) -> ASGIApp:
        pipe = self._bodies.get(request.path_params["id"])
        if pipe is None or not pipe.is_complete:
            raise NodeError("the client has disconnected")
        return Response()


def _has_encrypted_response(envelope: _Envelope, head: Message) -> bool:
    return bool(envelope.key_check) and envelope.method == "GET" and head["status"] == HTTPStatus.OK


async def _convert(
    cipher: Callable[[AsyncIterator[bytes]], AsyncIterator[bytes]], data: bytes
) -> bytes:
    async def source() -> AsyncIterator[bytes]:
        yield data

    return b"".join([part async for part in cipher(source())])


async def _copy_request(receive: Receive, pipe: _BodyPipe, replacement: bytes | None) -> None:
    """Writes a request body to `pipe`, and returns when the client disconnects."""
    if replacement is not None:
        for start in range(0, len(replacement), _PART_BYTES):
            await pipe.write(replacement[start : start + _PART_BYTES])
        await pipe.write(b"")
    while (message := await receive())["type"] == "http.request":
        if message.get("body"):
            await pipe.write(message["body"])
        if not message.get("more_body"):
            await pipe.write(b"")


class ProxyServer:
    """Serves proxied requests. Those with a grant go to `holder_app`, others to `operator_app`."""

    def __init__(self, member: Member, *, holder_app: ASGIApp, operator_app: ASGIApp) -> None:
        self._member = member
        self._holder_app, self._operator_app = holder_app, operator_app
        self._tasks: set[asyncio.Task[None]] = set()
        self.peer_routes: Final = [Route(PROXY_PATH, self._accept)]

    async def _accept(self, request: Request) -> ASGIApp:
        envelope = msgspec.json.decode(request.query_params["request"], type=_Envelope)
        return partial(self._respond, envelope)

    async def _respond(
        self, envelope: _Envelope, _scope: Scope, _receive: Receive, send: Send
    ) -> None:
        body, frames = _BodyPipe(), asyncio.Queue[bytes](1)
        is_encrypted = False

        async def send_frames(message: Message) -> None:
            nonlocal is_encrypted
            if message["type"] == "http.response.start":
                is_encrypted = _has_encrypted_response(envelope, message)
                frame = encode_frame(Frame.HEAD, msgspec.msgpack.encode(message))
            else:
                kind = Frame.DATA if message.get("more_body") else Frame.END
                data = message.get("body", b"")
                if is_encrypted:
                    data = await _convert(self._member.env.encrypt_stream, data)
                frame = encode_frame(kind, data)
            if not body.is_closed:
                await frames.put(frame)

        download = spawn(self._tasks, self._download_body(envelope, body))
        handler = spawn(self._tasks, self._handle(envelope, body.receive, send_frames))
        try:
            await send({"type": "http.response.start", "status": 200, "headers": []})
            frame = encode_frame(Frame.KEEP_ALIVE)
            while frame[0] != Frame.END and not (handler.done() and frames.empty()):
                frame = await within(KEEP_ALIVE_S, frames.get()) or encode_frame(Frame.KEEP_ALIVE)
                await send(_body_message(frame, has_more=True))
        finally:
            # Report a disconnect instead of cancelling the handler, which may be moving credits.
            download.cancel()
            body.close()
            with suppress(asyncio.QueueEmpty):
                frames.get_nowait()

    async def _handle(self, envelope: _Envelope, receive: Receive, send: Send) -> None:
        headers = [] if envelope.length is None else [(b"content-length", envelope.length)]
        app = self._operator_app
        if envelope.grant is not None:
            app = self._holder_app
            OPERATOR_FILES.set(envelope.files)
            headers.append((b"authorization", f"Bearer {envelope.grant}".encode()))
        scope: Scope = {
            "type": "http",
            "method": envelope.method,
            "path": envelope.path,
            "query_string": envelope.query,
            "headers": headers,
        }
        try:
            self._member.env.require_key(envelope.key_check)
            await self._member.files.fetch(envelope.files, [envelope.source])
        except MaxwellError as error:
            app = error_response(error)
        with suppress(MaxwellError):  # The node is stopping; the client sees a truncated response.
            await app(scope, receive, send)

    async def _download_body(self, envelope: _Envelope, body: _BodyPipe) -> None:
        try:
            self._member.env.require_key(envelope.key_check)
        except MaxwellError:
            return  # `_handle` responds with the error.
        try:
            if envelope.method != "GET":
                path = f"{PROXY_PATH}/{envelope.id}"
                _, chunks = await self._member.relay.stream(envelope.source, path, may_stall=True)
                decrypt = self._member.env.decrypt_stream
                async with aclosing(chunks):
                    async for chunk in decrypt(chunks) if envelope.key_check else chunks:
                        await body.write(chunk)
                if envelope.confirms_end:
                    await self._member.relay.request(envelope.source, "GET", f"{path}/end")
            await body.write(b"")
        except MaxwellError, NatsError:
            body.close()


def _body_message(data: bytes, *, has_more: bool) -> Message:
    return {"type": "http.response.body", "body": data, "more_body": has_more}
