"""Parses a provider's response as it arrives."""

from __future__ import annotations

import asyncio
import re
import time
from typing import TYPE_CHECKING, Final

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser
from multidict import CIMultiDict

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.http_client.errors import MalformedHead, NotSent, ProviderError
from maxwell.gateway.worker.parsing.content_encoding import BodyDecoder

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from maxwell._native import TextRelay
    from maxwell.gateway.worker.calls.text_shortcut import TextShortcut
    from maxwell.gateway.worker.http_client.connection import ProviderConnection
    from maxwell.gateway.worker.http_client.pacing import StreamPoller

_HEAD_BYTES_MAX: Final = 1 << 17
_BUFFERED_BYTES_MAX: Final = 1 << 17
"""Reading pauses when this much waits for `chunks`."""
_COMPRESSION: Final = re.compile(r"\b(?:br|compress|deflate|gzip|zstd)\b", re.IGNORECASE)
"""Some proxies label a plain body with another `Content-Encoding`, such as `none` or `UTF-8`."""
_CONTROLS_TO_SPACES: Final = bytes.maketrans(bytes([*range(32), 127]), b" " * 33)
"""The job's HTTP client may reject a header that has a control character."""


class Response:
    """The response to one request. Close it when done.

    After `request`, the socket's callback buffers the body in `on_data`, and wakes the task that
    waits in `read_head` or `chunks`. While that task waits, a shortcut may put a `TextRelay` on the
    socket, which sends plain text events straight to the client without waking it.

    Args:
        timeout_s: how long the provider may be silent while the response is awaited.
        release: takes the connection back with the `Keep-Alive` header, if it can be reused.

    Attributes:
        status: the status code; 0 until the headers have arrived.
        received_bytes: the size of the body so far, except what took a shortcut.
        is_complete: whether the whole body has arrived.
    """

    def __init__(
        self,
        *,
        is_head: bool,
        timeout_s: float,
        poller: StreamPoller,
        release: Callable[[ProviderConnection, str], object],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection: ProviderConnection | None = None
        self._timeout_s = timeout_s
        self._heard_at = 0.0
        self._stream_poller = poller
        self._poller: asyncio.AbstractEventLoop | StreamPoller = self._loop
        self._release = release
        self._message = _Message(is_head=is_head)
        self._head_bytes = 0
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0
        self._waiter: asyncio.Future[None] | None = None
        self._relay: TextRelay | None = None  # Forwards plain text events in native code.
        self._is_between_chunks = False  # A relay can take over only at a chunk's boundary.
        self._error: Exception | None = None
        self.headers = self._message.headers
        self.status = self.received_bytes = 0
        self.is_complete = False

    @property
    def has_begun(self) -> bool:
        return self._head_bytes > 0

    @property
    def content_type(self) -> str:
        return self.headers.get("Content-Type", "").partition(";")[0].strip().lower()

    @property
    def content_length(self) -> int:
        text = self.headers.get("Content-Length", "").strip()
        return int(text) if text.isascii() and text.isdecimal() else 0

    @property
    def is_framed(self) -> bool:
        """Whether the response marks its end, so that a dropped connection raises an error."""
        coding = self.headers.getall("Transfer-Encoding", [""])[-1].rpartition(",")[2]
        return "Content-Length" in self.headers or coding.strip().lower() == "chunked"

    def request(self, connection: ProviderConnection, head: bytes, body: bytes) -> None:
        self._connection, connection.receiver = connection, self
        self._heard_at = time.monotonic()
        connection.set_alarm(self._heard_at + self._timeout_s)
        connection.send(head, body)

    async def read_head(self) -> None:
        """Waits for the status and the headers.

        Raises:
            ProviderError: they are invalid, or the connection has ended.
            TimeoutError: the provider is silent.
        """
        while not self.status:
            await self._wait()

    async def chunks(self, shortcut: TextShortcut | None = None) -> AsyncIterator[bytes]:
        """Yields the body as it arrives, and raises the errors of `read_head`.

        Args:
            shortcut: is offered the data that arrives while this waits, straight from the socket's
                callback. What it takes is not yielded.
        """
        decoder = self._open_decoder()
        try:
            while self._buffered or not self.is_complete:
                if not self._buffered:
                    await self._wait(None if decoder else shortcut)
                    continue
                data = self._take_buffered()
                for piece in (data,) if decoder is None else decoder.feed(data):
                    yield piece
            if decoder is not None:
                decoder.finish()
        except Refusal as error:
            raise ProviderError("the response cannot be decompressed") from error

    def _open_decoder(self) -> BodyDecoder | None:
        """Returns a decoder if the body is compressed, despite `Accept-Encoding`."""
        encoding = self.headers.get("Content-Encoding")
        if not (encoding and _COMPRESSION.search(encoding)):
            return None
        try:
            return BodyDecoder(encoding)
        except Refusal as error:
            raise MalformedHead("the response has an unsupported Content-Encoding") from error

    def pace(self) -> None:
        """Lets the rest of the body wait for the next round of the `StreamPoller`."""
        self._poller = self._stream_poller
        self._resume()

    def close(self) -> None:
        """Closes the connection, unless the response is complete. Idempotent."""
        if not self.is_complete:
            self._fail(ProviderError("the gateway closed the connection"))

    # `Receiver`.

    def on_data(self, data: bytes, /) -> None:
        message = self._message
        self._heard_at = time.monotonic()
        is_in_head = not message.status
        try:
            body = message.feed(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            body, message.is_reusable = message.take_body(), False
            if not message.is_complete:
                kind = ProviderError if message.status else MalformedHead
                self._fail(kind(f"the response is not valid HTTP: {error}"))
        if is_in_head:
            self.status = message.status
            self._head_bytes += len(data)
            if not message.status and self._head_bytes > _HEAD_BYTES_MAX:
                self._fail(MalformedHead("the response's headers are too long"))
        if body:
            self.received_bytes += len(body)
            self._buffered.append(body)
            self._buffered_bytes += len(body)
        if message.is_complete:
            self._finish()
            return
        # Only the end of a chunk puts exactly one line break after a line of the body.
        tail = body[-8:]
        self._is_between_chunks = (
            tail.endswith(b"\n") and not tail.isspace() and data.endswith(tail + b"\r\n")
        )
        if self._buffered_bytes >= _BUFFERED_BYTES_MAX and self._connection is not None:
            self._connection.read_with(None)
        if body or is_in_head or self._relay is not None:
            self._wake()

    def on_alarm(self) -> None:
        now = time.monotonic()
        # A provider is not silent while the gateway has yet to read what it has sent.
        silent_s = 0 if self._buffered else now - self._heard_at
        if self._relay is not None:
            silent_s = min(silent_s, self._relay.silent_s())
        if silent_s >= self._timeout_s:
            self._fail(TimeoutError())
        elif self._connection is not None:
            self._connection.set_alarm(now + self._timeout_s - silent_s)

    def on_end(self, error: OSError | None, *, is_delivered: bool) -> None:
        self._connection = None
        if self.status and error is None and not self.is_framed:
            self._finish()
            return
        kind = ProviderError if is_delivered or self.has_begun else NotSent
        self._fail(kind(str(error or "the server closed the connection")))

    def _finish(self) -> None:
        self.is_complete = True
        connection = self._connection
        if connection is not None and self._message.is_reusable and not connection.is_sending:
            self._connection = None
            connection.read_with(self._loop)
            self._release(connection, self.headers.get("Keep-Alive", ""))
        self._stop()

    def _fail(self, error: Exception) -> None:
        if not (self.is_complete or self._error):
            self._error = error
            self._stop()

    def _stop(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._message.close()
        self._wake()

    async def _wait(self, shortcut: TextShortcut | None = None) -> None:
        if self._error is not None:
            raise self._error
        self._waiter, connection = self._loop.create_future(), self._connection
        if shortcut and connection and (self._is_between_chunks or not self.is_framed):
            self._relay = shortcut.open(is_chunked=self._is_between_chunks)
            connection.reader.relay = self._relay
        try:
            await self._waiter
        finally:
            relay, self._relay, self._waiter = self._relay, None, None
            if shortcut and relay:
                if self._connection is not None:  # Otherwise another call may have it by now.
                    self._connection.reader.relay = None
                shortcut.close(relay)

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _take_buffered(self) -> bytes:
        data = b"".join(self._buffered)
        self._buffered.clear()
        self._buffered_bytes, self._heard_at = 0, time.monotonic()
        self._resume()
        return data

    def _resume(self) -> None:
        if self._connection is not None and self._buffered_bytes < _BUFFERED_BYTES_MAX:
            self._connection.read_with(self._poller)


class _Message:
    """Collects what the parser reports."""

    def __init__(self, *, is_head: bool) -> None:
        self._is_head = is_head
        self._body: list[bytes] = []
        self.on_body = self._body.append  # The parser calls it without a Python frame.
        self._parser = HttpResponseParser(self)
        # Some local servers end lines with a bare LF, and some proxies fold headers.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True,
            lenient_optional_cr_before_lf=True,
            lenient_spaces_after_chunk_size=True,
        )
        self.status = 0
        self.headers: CIMultiDict[str] = CIMultiDict()
        self.is_complete = self.is_reusable = False

    def feed(self, data: bytes) -> bytes:
        self._parser.feed_data(data)
        return self._body.pop() if len(self._body) == 1 else self.take_body()

    def take_body(self) -> bytes:
        body = b"".join(self._body)
        self._body.clear()
        return body

    def close(self) -> None:
        """Breaks the reference cycle with the parser."""
        self.__dict__.pop("_parser", None)

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise HttpParserError("a second response follows")
        self.headers.clear()

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.status:  # Trailers are dropped.
            text = value.translate(_CONTROLS_TO_SPACES).decode(errors="replace")
            self.headers.add(name.decode("latin-1").strip(), text.strip())

    def on_headers_complete(self) -> None:
        if (status := self._parser.get_status_code()) >= 200:
            self.status, self.is_complete = status, self._is_head

    def on_message_complete(self) -> None:
        if self.status:
            self.is_complete, self.is_reusable = True, self._parser.should_keep_alive()
