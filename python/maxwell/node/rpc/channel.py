"""A non-blocking message channel: length-prefixed MessagePack over a socket.

The engine's messages pass from `put` to `_held`, by `release` to `_outgoing`, and by `flush` to the
socket. The API process holds nothing. It receives with `read`, and the engine with `take`.
"""

from __future__ import annotations

import logging
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.task_rows import EncodedRows
from maxwell.util.framing import FrameSplitter, append_frame

if TYPE_CHECKING:
    import socket
    from collections.abc import Iterator

FRAME_BYTES_MAX: Final = 1 << 30
"""Holds the largest message, a ledger with 1,000 cluster batches of twice 256 KiB each."""
CONGESTED_BYTES: Final = 64 << 20
"""The unsent backlog at which `take` pauses, so that responses do not pile up."""
BACKLOG_BYTES_MAX: Final = 2 * FRAME_BYTES_MAX
"""Maximum unsent backlog; beyond it, the channel closes."""
_READ_BYTES: Final = 1 << 18


_log = logging.getLogger(__name__)


class RpcChannel[T]:
    """One end of a message channel over a socket pair.

    Args:
        kind: the type of incoming messages.
        holds: whether to hold outgoing messages until `release`, so that the engine can commit its
            state first.

    Attributes:
        is_open: whether the peer is connected.
        has_urgent: whether a held message should be released as soon as possible.
        sent_bytes: the total that the socket has accepted.
    """

    def __init__(self, sock: socket.socket, kind: type[T], *, holds: bool = False) -> None:
        self._holds = holds
        self._decoder = msgspec.msgpack.Decoder(kind, dec_hook=_decode_field)
        self._encoder = msgspec.msgpack.Encoder(enc_hook=_encode_field)
        self.reconnect(sock)

    def reconnect(self, sock: socket.socket) -> None:
        """Switches to a new socket and discards all buffered data."""
        sock.setblocking(False)
        self._socket = sock
        self._incoming = FrameSplitter(FRAME_BYTES_MAX)
        self._outgoing = bytearray()
        self._held = bytearray()
        self._untaken: deque[T] = deque()
        self.sent_bytes = 0
        self.is_open = True
        self.has_urgent = False

    def fileno(self) -> int:
        return self._socket.fileno()

    @property
    def wants_write(self) -> bool:
        return bool(self._outgoing)

    @property
    def is_congested(self) -> bool:
        """Whether the peer is far behind. It cannot read held messages, so they do not count."""
        return len(self._outgoing) > CONGESTED_BYTES

    @property
    def needs_poll(self) -> bool:
        """Whether `flush` or `take` has work left, for which the socket may not become readable."""
        return self.is_open and bool(self._outgoing or self._untaken)

    def put(self, record: object, *, force: bool = False, can_wait: bool = False) -> bool:
        """Queues a message for `flush`. Logs one that is too large, and returns False.

        `force` skips the wait for `release`, and `can_wait` leaves `has_urgent` unchanged.
        """
        self.has_urgent |= not can_wait
        body = self._encoder.encode(record)
        if len(body) > FRAME_BYTES_MAX:
            _log.warning("dropped an internal %s of %d bytes", type(record).__name__, len(body))
            return False
        queue = self._held if self._holds and not force else self._outgoing
        append_frame(queue, body)
        return True

    def release(self) -> None:
        self.has_urgent = False
        if self._outgoing:
            self._outgoing += self._held
            self._held.clear()
        else:  # A ledger's snapshot can have megabytes, so avoid the copy.
            self._outgoing, self._held = self._held, self._outgoing

    def flush(self) -> None:
        """Sends as much queued data as possible without blocking."""
        while self._outgoing and self.is_open:
            try:
                sent = self._socket.send(self._outgoing)
            except BlockingIOError:
                break
            except OSError:
                self.is_open = False
            else:
                del self._outgoing[:sent]
                self.sent_bytes += sent
        if self.is_open and len(self._outgoing) + len(self._held) > BACKLOG_BYTES_MAX:
            self.abandon(f"more than {BACKLOG_BYTES_MAX} bytes are unsent")

    def abandon(self, reason: str) -> None:
        """Logs why the peer can no longer be served, and clears `is_open`."""
        _log.warning("closing the channel between the engine and the API process: %s", reason)
        self.is_open = False

    def take(self) -> Iterator[T]:
        """Yields received messages until their responses would congest the channel.

        A later call yields the rest. Responses held earlier do not count, as they may wait forever.
        """
        self._untaken += self.read()
        bytes_max = CONGESTED_BYTES + len(self._held)
        while self._untaken and len(self._outgoing) + len(self._held) <= bytes_max:
            yield self._untaken.popleft()

    def read(self) -> list[T]:
        """Returns the complete messages received so far. Clears `is_open` at EOF."""
        bodies: list[bytearray] = []
        while self.is_open:
            try:
                data = self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                break
            except OSError:
                data = b""
            if not data:
                self.is_open = False
            try:
                bodies += self._incoming.feed(data)
            except ValueError as error:
                self.abandon(str(error))
            if len(data) < _READ_BYTES:
                break
        return [self._decoder.decode(body) for body in bodies]

    def close(self) -> None:
        self.is_open = False
        self._socket.close()


def _encode_field(value: object) -> str | bytearray:
    """Encodes `Path` and `EncodedRows`, the only field types that MessagePack does not support."""
    return value.lines if isinstance(value, EncodedRows) else str(value)


def _decode_field(kind: type[Path | EncodedRows], value: str | bytes) -> Path | EncodedRows:
    assert kind is (Path if isinstance(value, str) else EncodedRows)
    return Path(value) if isinstance(value, str) else EncodedRows.of_lines(value)
