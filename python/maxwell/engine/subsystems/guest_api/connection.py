"""Reads one HTTP request from a non-blocking byte stream and writes one response."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

import h11
import msgspec

from maxwell.engine.subsystems.guest_api.messages import ApiError

if TYPE_CHECKING:
    import socket

    from maxwell.engine.subsystems.guest_api.messages import Json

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
        """The size of the unfinished request body."""
        return len(self._body)

    def receive(self) -> None:
        """Reads the available input."""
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
