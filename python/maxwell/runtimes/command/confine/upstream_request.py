"""Forwards exactly one plain HTTP request to the machine's proxy.

That proxy would take anything after the body for another request, which no filter has seen.
"""

from __future__ import annotations

import re
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.upstream_proxy import read_response_head
from maxwell.runtimes.outbound.errors import EINVAL, OutboundError

if TYPE_CHECKING:
    from collections.abc import Iterator

_READ_BYTES: Final = 64 << 10
_FRAMING: Final = re.compile(rb"\n(content-length|transfer-encoding):[ \t]*([^\r]*)")
_CHUNK_SIZE: Final = re.compile(rb"([0-9a-fA-F]{1,15})[ \t]*(;.*)?\r")


class UpstreamRequest:
    """A client's request: a header block from `parse_request`, and the bytes `received` after it.

    Raises:
        OutboundError: EINVAL if the request cannot be forwarded safely.
    """

    def __init__(self, client: socket.socket, head: bytes, received: bytes) -> None:
        self._client, self._head, self._buffer = client, head, received
        if head.startswith((b"TRACE ", b"CONNECT ")):  # TRACE would echo the credentials.
            raise OutboundError(EINVAL, "this method cannot pass through an upstream proxy")
        is_http_1_1 = head.partition(b"\r")[0].endswith(b"1.1")
        framing = [(x[1], x[2].strip()) for x in _FRAMING.finditer(head.lower())]
        name, value = framing.pop() if framing else (b"content-length", b"0")
        if not framing and name == b"content-length" and re.fullmatch(rb"\d{1,18}", value):
            self._body = self._read(int(value))
        elif not framing and (name, value) == (b"transfer-encoding", b"chunked") and is_http_1_1:
            self._body = self._read_chunks()
        else:
            raise OutboundError(EINVAL, "the length of the request body is ambiguous")

    def forward(self, server: socket.socket, authorization: bytes) -> None:
        """Sends the request and relays the response, which may begin before the body has ended."""
        line, host, fields = self._head.split(b"\r\n", 2)
        line = line.replace(b" ", b" http://" + host.removeprefix(b"Host: "), 1)
        server.settimeout(None)
        server.sendall(b"\r\n".join([line, host, authorization + fields]))
        threading.Thread(target=self._send_body, args=(server.dup(),), daemon=True).start()
        status = 100
        while status < 200:
            status, head = read_response_head(server)
            self._client.sendall(head)
        try:
            while data := server.recv(_READ_BYTES):
                self._client.sendall(data)
        finally:
            self._client.shutdown(socket.SHUT_RDWR)  # This also ends the thread.

    def _send_body(self, server: socket.socket) -> None:
        with server, suppress(OSError):
            try:
                for data in self._body:
                    server.sendall(data)
                while self._client.recv(_READ_BYTES):
                    pass
            finally:
                server.shutdown(socket.SHUT_WR)

    def _read_chunks(self) -> Iterator[bytes]:
        """Yields a chunked body without its extensions and trailers."""
        while match := _CHUNK_SIZE.fullmatch(self._read_line()):
            size = int(match[1], 16)
            yield b"%x\r\n" % size
            yield from self._read(size)
            yield b"\r\n"
            if not size:
                return
            self._read_line()
        raise ConnectionAbortedError

    def _read(self, size: int) -> Iterator[bytes]:
        while size:
            available = self._buffer or self._receive()
            data, self._buffer = available[:size], available[size:]
            size -= len(data)
            yield data

    def _read_line(self) -> bytes:
        while b"\n" not in self._buffer and len(self._buffer) < _READ_BYTES:
            self._buffer += self._receive()
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line

    def _receive(self) -> bytes:
        if data := self._client.recv(_READ_BYTES):
            return data
        raise ConnectionAbortedError
