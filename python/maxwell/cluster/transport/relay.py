"""Tunnels HTTP requests between cluster nodes over NATS.

A short response is one message. A long one is streamed in acknowledged chunks, which provides
backpressure and detects disconnected readers. A request above the server's payload limit is sent
in parts.

The reader subscribes to an inbox and sends a `RelayRequest`. The reply is the *head*, which has the
status and the start of the body. If it `has_more`, chunks follow at the inbox, the last one empty.
A reader is *stalled* while its caller is busy with a chunk, and says so when the responder pings.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec
from nats.errors import Error as NatsError

from maxwell.client import requests
from maxwell.cluster.transport.payload_limit import data_bytes_max
from maxwell.cluster.transport.unresponsive import record_unresponsive
from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.node_address import Address

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, MutableMapping
    from typing import Any

    from starlette.types import ASGIApp

    from maxwell.cluster.transport.connection import Client, Message, Subscription

REQUEST_BYTES_MAX: Final = 1 << 20
"""Maximum size of a request that is sent in parts, which the peer holds in memory."""
HEAD_BYTES_MAX: Final = 512 << 10
"""Maximum body size in the first message of a response that was produced in one piece."""
RESPONSE_TIMEOUT_S: Final = 30.0
"""Timeout for the start of a response."""
CHUNK_BYTES_MIN: Final = 8 << 10
CHUNK_BYTES_MAX: Final = 256 << 10
ROUND_TRIP_S: Final = 1.0
"""The target for a chunk and its acknowledgement. A connection is dropped after 4 s of delay."""
STREAM_AFTER_S: Final = 0.1
"""A response that takes longer than this is streamed."""
ACK_TIMEOUT_S: Final = 60.0
"""Timeout for a reader to acknowledge a chunk, unless it reports that it is stalled."""
PING_INTERVAL_S: Final = 1.0
STALL_MAX_S: Final = 86_400.0
"""The longest wait for a stalled reader."""
_STALLED: Final = b"stalled"
_PING_SUFFIX: Final = ".ping"
_PARTS_PATH: Final = "/v1/cluster/request-parts"
"""Takes a part of an encoded request by POST, and the last one by PUT."""
_BROKEN: Final = {"Maxwell-Broken": "1"}
"""The headers of the empty last chunk if the response is incomplete."""
_NOTIFICATION: Final = b"\xc1"
"""The first byte of a notification, which MessagePack never uses."""


class RelayRequest(msgspec.Struct, frozen=True, array_like=True):
    """An HTTP request relayed to a peer."""

    method: str
    path: str
    query: str = ""
    body: bytes = b""
    inbox: str = ""
    """The subject for streamed chunks. If empty, the response is a single message."""
    answers_pings: bool = False
    """Whether the reader tells the responder when it is stalled."""
    overflow_inbox: str = ""
    """Without `inbox`, the subject for what exceeds a single message."""


class RelayResponse(msgspec.Struct, frozen=True, array_like=True):
    """A complete response, or the first message of a streamed one."""

    status: int
    kind: str
    body: bytes
    has_more: bool = False


_request_decoder: Final = msgspec.msgpack.Decoder(RelayRequest)
_response_decoder: Final = msgspec.msgpack.Decoder(RelayResponse)
_encode: Final = msgspec.msgpack.Encoder().encode


def subject_of(node: str) -> str:
    return f"maxwell.to.{node}"


class Relay:
    """Sends requests to peers and serves requests from them.

    Attributes:
        client: the connection. Until there is one, no peer responds.
    """

    def __init__(self, client: Client | None = None) -> None:
        self.client = client
        self._response_tasks: set[asyncio.Task[None]] = set()
        self._parts: dict[str, bytes] = {}
        """The received parts of requests, by an ID that the sender chose."""

    @property
    def _client(self) -> Client:
        if self.client is None:
            raise NatsError
        return self.client

    @property
    def payload_bytes_max(self) -> int:
        return self._client.max_payload

    @property
    def is_connected(self) -> bool:
        return self.client is not None and self.client.is_connected

    async def notify(self, node: str, data: bytes) -> None:
        """Sends a notification to a peer, which may not receive it."""
        if self.is_connected:
            with suppress(NatsError):
                await self._client.publish(subject_of(node), _NOTIFICATION + data)

    async def serve(
        self, node: str, app: ASGIApp, on_notification: Callable[[bytes], None] = lambda _: None
    ) -> Subscription:
        """Serves peer requests with an ASGI application until unsubscribed."""

        async def take(message: Message) -> None:
            if message.data.startswith(_NOTIFICATION):
                on_notification(message.data[len(_NOTIFICATION) :])
                return
            request = _request_decoder.decode(message.data)
            if (
                request.path == _PARTS_PATH
                and (request := await self._join(request, message)) is None
            ):
                return
            task = asyncio.create_task(_Responder(self._client, app, message, request).respond())
            self._response_tasks.add(task)
            task.add_done_callback(self._response_tasks.discard)

        return await self._client.subscribe(subject_of(node), cb=take)

    async def _join(self, part: RelayRequest, message: Message) -> RelayRequest | None:
        """Returns the request that a part completes, or else acknowledges the part."""
        key, _, offset = part.query.partition(" ")
        received = self._parts.pop(key, b"")
        if len(received) != int(offset):
            return None  # This node has restarted, or the parts have expired. The sender times out.
        if part.method == "PUT":
            return _request_decoder.decode(received + part.body)
        if not received:
            asyncio.get_running_loop().call_later(ACK_TIMEOUT_S, self._parts.pop, key, None)
        self._parts[key] = received + part.body
        await message.respond(_encode(RelayResponse(HTTPStatus.ACCEPTED.value, "", b"")))
        return None

    async def request(
        self,
        node: str,
        method: str,
        path: str,
        body: bytes = b"",
        *,
        timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> RelayResponse:
        """Sends a request to a peer and returns the complete response.

        Raises:
            NodeError: MX2031 if the peer is unreachable.
            MaxwellError: the error returned by the peer.
        """
        head, chunks = await self.stream(node, path, method, body, timeout_s=timeout_s)
        return RelayResponse(head.status, head.kind, await _read_all(node, chunks))

    async def post(self, node: str, path: str, body: bytes) -> None:
        """Like `request`, for an endpoint that returns no content and so needs no subscription."""
        head = await self._request(node, RelayRequest("POST", path, body=body), RESPONSE_TIMEOUT_S)
        if head.status >= requests.ERROR_STATUS_MIN:
            error = requests.RawResponse(head.status, head.body)
            raise requests.decode_error(Address(host=node), error)

    async def stream(
        self,
        node: str,
        path: str,
        method: str = "GET",
        body: bytes = b"",
        *,
        timeout_s: float = RESPONSE_TIMEOUT_S,
        may_stall: bool = False,
    ) -> tuple[RelayResponse, AsyncGenerator[bytes]]:
        """Sends a request; returns the response head and an iterator over the whole body.

        With `may_stall`, the peer waits until the caller closes the iterator, for
        example while a client's pager is not reading.
        """
        path, _, query = path.partition("?")
        is_stalled = False

        async def answer(ping: Message) -> None:
            with suppress(NatsError):
                await ping.respond(_STALLED if is_stalled else b"")

        async with AsyncExitStack() as stack:
            try:
                inbox = self._client.new_inbox()
                subscription = await self._client.subscribe(inbox)
                stack.push_async_callback(_unsubscribe, subscription)
                if may_stall:
                    pings = await self._client.subscribe(inbox + _PING_SUFFIX, cb=answer)
                    stack.push_async_callback(_unsubscribe, pings)
            except NatsError as error:
                raise _unresponsive_error(node) from error
            if method == "GET":
                request = RelayRequest(method, path, query, b"", inbox, may_stall)
            else:
                request = RelayRequest(method, path, query, body, overflow_inbox=inbox)
            head = await self._request(node, request, timeout_s)
            subscriptions = stack.pop_all()

        async def chunks() -> AsyncGenerator[bytes]:
            nonlocal is_stalled
            async with subscriptions:
                is_stalled = True
                if head.body:
                    yield head.body
                while head.has_more:
                    is_stalled = False
                    message = await subscription.next_msg(timeout=None)
                    is_stalled = True
                    await message.respond(b"")
                    if message.headers == _BROKEN:
                        raise NodeError(f"the response of node {node} broke off", code="MX2031")
                    if not message.data:
                        return
                    yield message.data

        if head.status >= requests.ERROR_STATUS_MIN:
            error = requests.RawResponse(head.status, await _read_all(node, chunks()))
            raise requests.decode_error(Address(host=node), error)
        return head, chunks()

    async def _request(self, node: str, request: RelayRequest, timeout_s: float) -> RelayResponse:
        try:
            if len(data := _encode(request)) > self._client.max_payload:
                data = await self._send_parts(node, data, timeout_s)
            reply = await self._client.request(subject_of(node), data, timeout=timeout_s)
        except (TimeoutError, NatsError) as error:
            raise _unresponsive_error(node) from error
        return _response_decoder.decode(reply.data)

    async def _send_parts(self, node: str, data: bytes, timeout_s: float) -> bytes:
        """Sends all but the last part of an encoded request, and returns the message for that."""
        if len(data) > REQUEST_BYTES_MAX:
            raise ConfigError(
                f"a request of {len(data):,} bytes is too large to forward to node {node}",
                code="MX1006",
                hint="shorten it, or send it to that node",
            )
        key, start = self._client.new_inbox(), 0
        while (end := start + data_bytes_max(self._client)) < len(data):
            part = _encode(RelayRequest("POST", _PARTS_PATH, f"{key} {start}", data[start:end]))
            await self._client.request(subject_of(node), part, timeout=timeout_s)
            start = end
        return _encode(RelayRequest("PUT", _PARTS_PATH, f"{key} {start}", data[start:]))


async def _read_all(node: str, chunks: AsyncGenerator[bytes]) -> bytes:
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return b"".join([chunk async for chunk in chunks])
    except (TimeoutError, NatsError) as error:
        raise _unresponsive_error(node) from error


async def _unsubscribe(subscription: Subscription) -> None:
    with suppress(NatsError):
        await subscription.unsubscribe()


def _unresponsive_error(node: str) -> NodeError:
    record_unresponsive(node)
    return NodeError(
        f"node {node} is not responding",
        code="MX2031",
        hint="check its status with `maxwell node ls`",
    )


class _Responder:
    """Adapts one relayed request to ASGI.

    The application's `_send` appends to `_content`, and waits for `_writable` while that is large.
    `respond` sends its start as the reply, and `_stream_body` the rest, ending with an empty chunk.
    """

    def __init__(
        self, client: Client, app: ASGIApp, message: Message, request: RelayRequest
    ) -> None:
        self._client, self._app, self._message = client, app, message
        self._request = request
        self._inbox = request.inbox or request.overflow_inbox
        self._head_bytes_max = HEAD_BYTES_MAX
        self._head = RelayResponse(500, "", b"")
        self._content = bytearray()
        self._response_started = asyncio.Event()
        self._has_content = asyncio.Event()
        self._writable = asyncio.Event()
        self._writable.set()
        self._is_done = self._is_broken = False  # Broken: it failed after sending its status.
        self._disconnected = asyncio.Event()
        self._body_consumed = False

    async def respond(self) -> None:
        request = self._request
        scope: MutableMapping[str, Any] = {
            "type": "http",
            "http_version": "1.1",
            "method": request.method,
            "path": request.path,
            "raw_path": request.path.encode(),
            "query_string": request.query.encode(),
            "headers": [],
            "scheme": "http",
        }
        app_task = asyncio.ensure_future(self._app(scope, self._receive, self._send))
        app_task.add_done_callback(self._on_app_exit)
        try:
            await asyncio.wait(
                [app_task], timeout=STREAM_AFTER_S if request.inbox else RESPONSE_TIMEOUT_S
            )
            if not self._response_started.is_set():  # A busy node may not have set the status yet.
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    await self._response_started.wait()
            size = data_bytes_max(self._client)
            if request.inbox:
                size = min(size, self._head_bytes_max)
            head, content = self._head, bytes(self._content[:size])
            del self._content[:size]
            self._writable.set()
            has_more = bool(self._content) or self._is_broken or not self._is_done
            head = RelayResponse(head.status, head.kind, content, has_more)
            await self._message.respond(_encode(head))
            if has_more:
                await self._stream_body()
        except TimeoutError, NatsError:
            pass  # The reader has disconnected.
        finally:
            self._disconnected.set()
            app_task.cancel()
            with suppress(asyncio.CancelledError, Exception):
                await app_task

    async def _stream_body(self) -> None:
        loop, chunk_bytes = asyncio.get_running_loop(), CHUNK_BYTES_MIN
        while True:
            await self._has_content.wait()
            chunk = bytes(self._content[: min(chunk_bytes, data_bytes_max(self._client))])
            del self._content[: len(chunk)]
            if len(self._content) < CHUNK_BYTES_MAX:
                self._writable.set()
            if not self._content and not self._is_done:
                self._has_content.clear()
            if chunk or self._is_done:
                sent_s = loop.time()
                await self._deliver(chunk)
                chunk_bytes = _next_chunk_bytes(chunk_bytes, len(chunk), loop.time() - sent_s)
            if not chunk and self._is_done:
                return

    async def _deliver(self, chunk: bytes) -> None:
        """Sends a chunk and waits for its acknowledgement, for as long as the reader is stalled.

        A ping fails at once if the reader has left. A chunk that NATS lost still times out.
        """
        inbox, request = self._inbox, self._client.request
        headers = _BROKEN if self._is_broken and not chunk else None
        if not self._request.answers_pings:
            await request(inbox, chunk, timeout=ACK_TIMEOUT_S, headers=headers)
            return
        ack = asyncio.ensure_future(request(inbox, chunk, timeout=STALL_MAX_S, headers=headers))
        try:
            async with asyncio.timeout(ACK_TIMEOUT_S) as limit:
                while not (await asyncio.wait([ack], timeout=PING_INTERVAL_S))[0]:
                    with suppress(TimeoutError):
                        reply = await request(inbox + _PING_SUFFIX, b"", timeout=PING_INTERVAL_S)
                        if reply.data == _STALLED:
                            limit.reschedule(asyncio.get_running_loop().time() + ACK_TIMEOUT_S)
            ack.result()
        finally:
            ack.cancel()

    def _on_app_exit(self, task: asyncio.Future[None]) -> None:
        has_failed = task.cancelled() or task.exception() is not None
        self._is_broken = has_failed and self._response_started.is_set() and not self._is_done
        self._finish()

    def _finish(self) -> None:
        self._is_done = True
        self._response_started.set()
        self._has_content.set()

    async def _receive(self) -> MutableMapping[str, Any]:
        if not self._body_consumed:
            self._body_consumed = True
            return {"type": "http.request", "body": self._request.body, "more_body": False}
        await self._disconnected.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: MutableMapping[str, Any]) -> None:
        if message["type"] == "http.response.start":
            headers = dict(message["headers"])
            content_type = headers.get(b"content-type", b"text/plain").decode()
            self._head = RelayResponse(message["status"], content_type, b"")
            self._response_started.set()
            return
        self._content += message.get("body", b"")
        if not message.get("more_body", False):
            self._finish()
        elif self._content:
            self._head_bytes_max = CHUNK_BYTES_MIN  # The speed of the link is not known yet.
            self._has_content.set()
        if len(self._content) >= CHUNK_BYTES_MAX and self._request.inbox and not self._is_done:
            self._writable.clear()
            await self._writable.wait()


def _next_chunk_bytes(chunk_bytes: int, sent_bytes: int, round_trip_s: float) -> int:
    """Returns a stream's chunk size, after a chunk of `sent_bytes` has been acknowledged.

    A stream has one chunk in flight, whose round trip includes the queues at both nodes' links. All
    streams on a slow link therefore shrink until together they queue about `ROUND_TRIP_S` of data,
    and so do not delay the heartbeats that share their connection.

    >>> [_next_chunk_bytes(64 << 10, 64 << 10, took_s) >> 10 for took_s in (0, 1, 4, 60)]
    [128, 64, 16, 8]
    >>> _next_chunk_bytes(64 << 10, 100, 0.01) >> 10  # A short chunk does not test the link.
    64
    """
    if round_trip_s > ROUND_TRIP_S:
        return max(CHUNK_BYTES_MIN, int(chunk_bytes * ROUND_TRIP_S / round_trip_s))
    tested_bytes = int(sent_bytes * ROUND_TRIP_S / max(round_trip_s, ROUND_TRIP_S / 2))
    return min(CHUNK_BYTES_MAX, max(chunk_bytes, tested_bytes))
