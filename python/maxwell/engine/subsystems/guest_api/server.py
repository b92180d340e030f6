"""Serves guest API connections within the engine's event loop.

The peer's PID identifies the job. These alternatives were rejected:

- One socket per command. It costs a descriptor and several system calls per job, and the peer must
  still be checked.
- A token in the environment. Other processes of the user can read it from `/proc`.
- Endpoints on the model gateway. Most commands call no models, and starting the gateway costs a
  process.
"""

from __future__ import annotations

import select
import socket
from collections import Counter
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, cast

import h11
import msgspec

from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.engine.subsystems.guest_api.peer_identity import PeerIdentity
from maxwell.engine.subsystems.guest_api.routes import find_route

if TYPE_CHECKING:
    import _socket

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.subsystems.guest_api.messages import Json, Operation
    from maxwell.engine.subsystems.guest_api.routes import Route, Router

CONNECTIONS_PER_PROCESS_MAX: Final = 32
CONNECTIONS_MAX: Final = 256
"""A quarter of the usual open-file limit."""
BODY_BYTES_MAX: Final = 256 << 10
"""Limit on a body other than an inference call's. All connections then buffer at most 64 MiB."""
INFERENCE_BUFFER_BYTES_MAX: Final = 256 << 20
"""Limit on all unfinished bodies of inference calls: four times what the prover can queue."""
HEAD_BYTES_MAX: Final = 8 << 10
READ_BYTES: Final = 256 << 10
"""Read limit per event-loop iteration; about one socket buffer."""
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class RequestHead(NamedTuple):
    """The parts of a request line and its headers that the API uses."""

    method: str
    path: str
    body_bytes: int


class HttpConnection:
    """One HTTP/1.1 exchange. Methods never block, and raise `OSError` if the peer has gone."""

    def __init__(self, stream: socket.socket) -> None:
        stream.setblocking(False)
        self.stream: Final = stream
        self._parser = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._body = bytearray()
        self._output = memoryview(b"")

    @property
    def buffered_bytes(self) -> int:
        return len(self._body)

    def receive(self) -> None:
        in_head = self._parser.their_state is h11.IDLE
        try:
            data = self.stream.recv(HEAD_BYTES_MAX + 1 if in_head else READ_BYTES)
        except BlockingIOError:
            return
        if not data:
            raise ConnectionResetError
        self._parser.receive_data(data)

    def read_head(self) -> RequestHead | None:
        """Returns the request's head once it is complete.

        Raises:
            ApiError: the head is malformed or too large.
        """
        try:
            event = self._parser.next_event()
        except h11.RemoteProtocolError as error:
            if error.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                raise ApiError("too_large", f"headers exceed {HEAD_BYTES_MAX:,} bytes") from None
            raise ApiError("invalid_request", f"invalid HTTP request: {error!s:.200}") from None
        if not isinstance(event, h11.Request):
            return None
        headers = dict(event.headers)
        if b"transfer-encoding" in headers:
            raise ApiError("length_required", "chunked bodies are not supported")
        path = event.target.decode("latin-1").partition("?")[0]
        return RequestHead(event.method.decode(), path, int(headers.get(b"content-length", 0)))

    def request_body(self) -> None:
        """Tells a client that sent `Expect: 100-continue` to send the body."""
        if self._parser.they_are_waiting_for_100_continue:
            self.stream.sendall(_CONTINUE)  # The send buffer is still empty.

    def read_body(self) -> bytearray | None:
        """Returns the request's body once it is complete. Call this after `read_head`."""
        while isinstance(event := self._parser.next_event(), h11.Data):
            self._body += event.data
        if event is h11.NEED_DATA:
            return None
        body, self._body = self._body, bytearray()
        return body

    def respond(self, status: int, body: Json) -> None:
        """Queues the response for `flush`."""
        content = msgspec.json.encode(body) + b"\n"
        head = (
            f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(content)}\r\nConnection: close\r\n\r\n"
        )
        self._output = memoryview(head.encode() + content)

    def flush(self) -> bool:
        """Writes as much of the response as possible; returns whether all of it is written."""
        try:
            self._output = self._output[self.stream.send(self._output) :]
        except BlockingIOError:
            return False
        return not self._output


class _Exchange:
    """The state of one connection's request."""

    def __init__(self, connection: HttpConnection, owner: ProcessEntry | None) -> None:
        self.connection = connection
        self.owner = owner
        self.state: Literal["reading", "waiting", "writing"] = "reading"
        self.route: Route | None = None


class GuestServer:
    """Authenticates connections, bounds their number and size, and runs their requests.

    Requests have no timeout, because the auction may pause a client at any point. A full server
    instead closes the oldest connection of the command that has the most.

    A connection serves one request: it is `reading`, then `waiting`, then `writing`. While it
    waits, it is out of the epoll set, and `resume` advances its *operation*, a generator.

    Attributes:
        identity: maps Linux processes to commands.
    """

    def __init__(self, epoll: select.epoll, processes: ProcessTable, router: Router) -> None:
        self._epoll = epoll
        self._router = router
        self.identity: Final = PeerIdentity(processes)
        self._exchanges: dict[int, _Exchange] = {}
        """By file descriptor, oldest first."""
        self._waiting: dict[_Exchange, Operation] = {}

    def accept(self, listener: _socket.socket) -> None:
        """Accepts one connection on a Unix socket and identifies the command that opened it."""
        descriptor = cast("int", listener._accept()[0])  # type: ignore
        stream = socket.socket(fileno=descriptor)
        self.attach(stream, self.identity.owner_of_connection(stream))

    def attach(self, stream: socket.socket, owner: ProcessEntry | None) -> None:
        """Serves one request from a byte stream on behalf of `owner`; None rejects the request."""
        connection = HttpConnection(stream)
        if not self._make_room(owner):
            error = ApiError("busy", "too many open connections")
            connection.respond(error.status, error.body)
            with stream, suppress(OSError):
                connection.flush()
            return
        self._epoll.register(stream, select.EPOLLIN)
        self._exchanges[stream.fileno()] = _Exchange(connection, owner)

    def _make_room(self, owner: ProcessEntry | None) -> bool:
        counts = Counter(exchange.owner for exchange in self._exchanges.values())
        if counts[owner] >= CONNECTIONS_PER_PROCESS_MAX:
            return False
        if len(self._exchanges) < CONNECTIONS_MAX:
            return True
        # A waiting operation holds credits, so it must run to completion.
        idle = [e for e in self._exchanges.values() if e.state != "waiting"]
        victim = max(idle, key=lambda exchange: counts[exchange.owner], default=None)
        if victim is None or counts[victim.owner] <= counts[owner]:
            return False
        self._close(victim)
        return True

    def on_ready(self, descriptor: int) -> None:
        exchange = self._exchanges.get(descriptor)
        if exchange is None:
            return  # It was closed earlier in this batch of events.
        if exchange.state == "writing":
            self._write(exchange)
        elif exchange.state == "reading":
            try:
                self._read(exchange)
            except ApiError as error:
                self._respond(exchange, error.status, error.body)
            except OSError:
                self._close(exchange)

    def _read(self, exchange: _Exchange) -> None:
        connection, owner = exchange.connection, exchange.owner
        connection.receive()
        if exchange.route is None:
            if (head := connection.read_head()) is None:
                return
            exchange.route = self._admit(owner, head)
            connection.request_body()
        if (body := connection.read_body()) is None:
            if exchange.route.is_inference:
                self._limit_inference_buffers()
            return
        assert owner is not None, "BUG: admitted a request from an unknown caller"
        self._waiting[exchange] = self._router.start(owner, exchange.route.decode(body))
        exchange.state = "waiting"
        self._epoll.unregister(connection.stream)

    def _limit_inference_buffers(self) -> None:
        """Rejects the oldest unfinished inference calls, so stalled clients block no others."""
        unfinished = [
            e
            for e in self._exchanges.values()
            if e.state == "reading" and e.route is not None and e.route.is_inference
        ]
        excess = sum(e.connection.buffered_bytes for e in unfinished) - INFERENCE_BUFFER_BYTES_MAX
        for exchange in unfinished:
            if excess <= 0:
                return
            excess -= exchange.connection.buffered_bytes
            error = ApiError("busy", "the node is receiving too many large requests")
            self._respond(exchange, error.status, error.body)

    def _admit(self, owner: ProcessEntry | None, head: RequestHead) -> Route:
        """Checks a request's head before its body is buffered."""
        if owner is None:
            raise ApiError("unknown_caller", "the caller is not part of a command of this socket")
        route, limit = find_route(head.method, head.path), BODY_BYTES_MAX
        if route.is_inference:
            self._router.require_models(owner)
            limit = self._router.inference_bytes_max(owner)
            routes = (e.route for e in self._exchanges.values() if e.owner is owner)
            if any(other is not None and other.is_inference for other in routes):
                raise ApiError("busy", "the command already has an inference call in progress")
        if head.body_bytes > limit:
            raise ApiError("too_large", f"body of {head.body_bytes:,} bytes exceeds {limit:,}")
        return route

    def resume(self) -> None:
        """Advances every operation, and responds to those that have finished."""
        self._router.poll()
        for exchange, operation in list(self._waiting.items()):
            try:
                next(operation)
            except StopIteration as finished:
                self._respond(exchange, 200, finished.value)
            except ApiError as error:
                self._respond(exchange, error.status, error.body)

    def _respond(self, exchange: _Exchange, status: int, body: Json) -> None:
        if self._waiting.pop(exchange, None) is None:
            self._epoll.modify(exchange.connection.stream, select.EPOLLOUT)
        else:
            self._epoll.register(exchange.connection.stream, select.EPOLLOUT)
        exchange.state = "writing"
        exchange.connection.respond(status, body)
        self._write(exchange)

    def _write(self, exchange: _Exchange) -> None:
        with suppress(OSError):
            if not exchange.connection.flush():
                return
        self._close(exchange)

    def _close(self, exchange: _Exchange) -> None:
        stream = exchange.connection.stream
        if self._waiting.pop(exchange, None) is None:
            self._epoll.unregister(stream)
        del self._exchanges[stream.fileno()]
        stream.close()

    def on_epoch(self) -> None:
        self._router.on_epoch()

    def before_exit(self, entry: ProcessEntry) -> None:
        """Closes an exiting command's connections and settles its predictions."""
        for exchange in [e for e in self._exchanges.values() if e.owner is entry]:
            self._close(exchange)
        self._router.before_exit(entry)
        self.identity.forget(entry)

    def close(self) -> None:
        for exchange in list(self._exchanges.values()):
            self._close(exchange)
