"""Parses the requests that arrive on a client's connection."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from multidict import CIMultiDict

if TYPE_CHECKING:
    import asyncio

    from maxwell.gateway.worker.serving.client_connection import Connection
    from maxwell.gateway.worker.transcripts.recorder import Recording

HTTP_1_1: Final = (1, 1)
_VERSIONS: Final = {"1.0": (1, 0), "1.1": HTTP_1_1}
_FIELD_BYTES_MAX: Final = 8_190
_HEADERS_MAX: Final = 128
_HEAD_BYTES_MAX: Final = 1 << 17
_PIECE_BYTES_MIN: Final = 1 << 10
"""Smaller pieces of a body are joined, because their overhead is not in `unread_bytes`."""
_PIPELINED_MAX: Final = 32
"""A connection that has more requests waiting is closed after these."""


class Request:
    """A client's request, from when its headers have arrived.

    Attributes:
        writer: its connection.
        path: the path, without percent-encoding.
        raw_path: the path as the client wrote it.
        raw_query: the query as the client wrote it.
        unread: the pieces of the body that `Connection.read` has yet to return.
        is_complete: whether the whole body has arrived.
        expects_continue: whether the client may be waiting for permission to send the body.
        recording: set if the request goes into its job's transcript.
    """

    recording: Recording | None = None

    def __init__(
        self, writer: Connection, parser: HttpRequestParser, target: str, headers: CIMultiDict[str]
    ) -> None:
        path, _, query = target.partition("#")[0].partition("?")
        self.writer: Final = writer
        self.method: Final = parser.get_method().decode()
        self.version: Final = _VERSIONS[parser.get_http_version()]
        self.keeps_alive: Final = parser.should_keep_alive()
        self.raw_path: Final = path if path.startswith("/") else urlsplit(path).path
        self.raw_query: Final = query
        self.path: Final = unquote(self.raw_path)
        self.query: Final = parse_qsl(query, keep_blank_values=True) if query else []
        self.headers: Final = headers
        self.content_length: Final = int(headers.get("Content-Length", 0))
        self.unread: list[bytes] = []
        self.is_complete = False
        expectation = headers.get("Expect", "").lower()
        self.expects_continue = expectation == "100-continue" and self.version == HTTP_1_1

    @property
    def transport(self) -> asyncio.Transport | None:
        """None once the connection is lost."""
        return self.writer.transport


class RequestParser:
    """Collects what llhttp reports.

    Attributes:
        requests: those that have not been answered, oldest first.
        unread_bytes: the size of their `unread` pieces.
        is_between_requests: whether the next byte starts a request.
        is_closed: whether further data is ignored, because some was invalid.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._parser = HttpRequestParser(self)
        self._target = b""
        self._headers: CIMultiDict[str] = CIMultiDict()
        self._head_bytes = 0
        self._receiving: Request | None = None
        self.requests: Final = deque[Request]()
        self.unread_bytes = 0
        self.is_between_requests = True
        self.is_closed = False

    def feed(self, data: bytes) -> None:
        self._head_bytes += len(data)
        while data and not self.is_closed:
            try:
                self._parser.feed_data(data)
                break
            except HttpParserUpgrade as upgrade:
                data = self._decline_upgrade() + data[upgrade.args[0] :]
            except HttpParserError:  # Includes the exceptions of the callbacks.
                self.close()
        if self._head_bytes > _HEAD_BYTES_MAX:
            self.close()

    def close(self) -> None:
        """Stops parsing, and breaks the reference cycles. Idempotent."""
        if not self.is_closed:
            self.is_closed, self.is_between_requests, self._receiving = True, False, None
            del self._parser, self._connection

    def _decline_upgrade(self) -> bytes:
        """Returns a head after which a new parser reads the body that the old one has skipped.

        Java's client offers HTTP/2 with every request.
        """
        assert self._receiving is not None
        self._parser, headers = HttpRequestParser(self), self._receiving.headers
        names = "Content-Length", "Transfer-Encoding"
        lines = (f"{name}: {value}\r\n" for name in names for value in headers.getall(name, ()))
        return f"POST / HTTP/1.1\r\n{''.join(lines)}\r\n".encode(errors="replace")

    def on_message_begin(self) -> None:
        self.is_between_requests, self._target = False, b""

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if len(name) + len(value) > _FIELD_BYTES_MAX or len(self._headers) >= _HEADERS_MAX:
            raise HttpParserError("the headers are too long")
        if self._receiving is None:  # Trailers are dropped.
            self._headers.add(name.decode(), value.rstrip().decode("utf-8", "surrogateescape"))

    def on_headers_complete(self) -> None:
        if self._receiving is not None:
            return
        headers, self._headers, self._head_bytes = self._headers, CIMultiDict(), 0
        if len(self._target) > _FIELD_BYTES_MAX or len(self.requests) > _PIPELINED_MAX:
            raise HttpParserError("the target or the pipeline is too long")
        if len(headers.getall("Content-Type", ())) > 1:
            raise HttpParserError("the provider could read the body differently")
        self._receiving = Request(self._connection, self._parser, self._target.decode(), headers)
        self.requests.append(self._receiving)

    def on_body(self, piece: bytes) -> None:
        assert self._receiving is not None
        unread = self._receiving.unread
        if unread and len(unread[-1]) < _PIECE_BYTES_MIN:
            unread[-1] += piece
        else:
            unread.append(piece)
        self.unread_bytes += len(piece)
        self._head_bytes = 0

    def on_message_complete(self) -> None:
        if self._receiving is not None and not self._parser.should_upgrade():
            self._receiving.is_complete = self.is_between_requests = True
            self._receiving = None
