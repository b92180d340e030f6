"""A non-blocking message channel: length-prefixed MessagePack over a socket."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import msgspec

from maxwell.util.framing import FrameSplitter, frame

if TYPE_CHECKING:
    import socket

FRAME_BYTES_MAX: Final = 64 << 20
BACKLOG_BYTES_MAX: Final = 64 << 20
"""Maximum unsent backlog; beyond it, the peer is considered dead."""
_READ_BYTES: Final = 1 << 18

T = TypeVar("T")


class RpcChannel(Generic[T]):
    """One end of a message channel over a socket pair.

    Args:
        sock: the local socket.
        kind: the type of incoming messages.
        holds: whether to hold outgoing messages until `release`, so that the engine can commit its
            state first.

    Attributes:
        is_open: whether the peer is connected.
        has_urgent: whether a held message should be released as soon as possible.
    """

    def __init__(self, sock: socket.socket, kind: type[T], *, holds: bool = False) -> None:
        self._holds = holds
        self._decoder = msgspec.msgpack.Decoder(kind, dec_hook=_decode_path)
        self._encoder = msgspec.msgpack.Encoder(enc_hook=str)
        self.reconnect(sock)

    def reconnect(self, sock: socket.socket) -> None:
        """Switches to a new socket and discards all buffered data."""
        sock.setblocking(False)
        self._socket = sock
        self._incoming = FrameSplitter(FRAME_BYTES_MAX)
        self._outgoing = bytearray()
        self._held = bytearray()
        self.is_open = True
        self.has_urgent = False

    def fileno(self) -> int:
        return self._socket.fileno()

    @property
    def wants_write(self) -> bool:
        """Whether queued data is ready to send."""
        return bool(self._outgoing)

    def put(self, record: object, *, force: bool = False, can_wait: bool = False) -> None:
        """Queues a message for `flush`.

        `force` skips the wait for `release`, and `can_wait` leaves `has_urgent` unchanged.
        """
        self.has_urgent |= not can_wait
        body = self._encoder.encode(record)
        queue = self._held if self._holds and not force else self._outgoing
        queue += frame(body)

    def release(self) -> None:
        """Moves held messages to the send queue."""
        self.has_urgent = False
        if self._held:
            self._outgoing += self._held
            self._held.clear()

    def flush(self) -> None:
        """Sends as much queued data as possible without blocking."""
        while self._outgoing and self.is_open:
            try:
                sent = self._socket.send(self._outgoing)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.EINTR:
                    self.is_open = False
            else:
                del self._outgoing[:sent]
        if len(self._outgoing) + len(self._held) > BACKLOG_BYTES_MAX:
            self.is_open = False

    def read(self) -> list[T]:
        """Returns the complete messages received so far. Clears `is_open` at EOF."""
        bodies: list[bytearray] = []
        while self.is_open:
            try:
                data = self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno == errno.EINTR:
                    continue
                data = b""
            if not data:
                self.is_open = False
            try:
                bodies += self._incoming.feed(data)
            except ValueError:
                self.is_open = False
            if len(data) < _READ_BYTES:
                break
        return [self._decoder.decode(body) for body in bodies]

    def close(self) -> None:
        self.is_open = False
        self._socket.close()


def _decode_path(kind: type[Path], text: str) -> Path:
    """Decodes `Path`, the only field type that MessagePack does not support."""
    assert kind is Path
    return Path(text)
