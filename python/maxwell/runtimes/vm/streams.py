"""Multiplexes byte streams over the agent channel, with a window for each stream.

The windows keep a stalled stream from blocking the others, and bound the memory that a guest can
make the runner hold. The guest's data waits in `pending` until `serve` writes it to the endpoint,
and is then returned as credit. A stream closes once it is neither reading nor writing.
"""

from __future__ import annotations

import select
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.runtimes.vm.protocol import FIRST_CONNECTION, WINDOW_BYTES, Kind, protocol_error

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterator

    from maxwell.runtimes.vm.protocol import Frame

READ_BYTES: Final = 64 << 10
_READ_BYTES_MIN: Final = 4 << 10


class Endpoint:
    """The host's end of a stream. This base class is a connection that has been lost.

    Attributes:
        fd: the descriptor to wait for, or None if the endpoint never blocks.
    """

    fd: int | None = None

    def can_read(self) -> bool:
        return True

    def read(self, size: int) -> bytes:
        """Returns up to `size` bytes, or none at the end of the stream."""
        del size
        return b""

    def write(self, data: bytearray) -> int:
        """Returns the number of bytes written."""
        del data
        raise BrokenPipeError

    def close_write(self) -> None:
        """Signals that no more data will be written."""

    def close(self) -> None:
        """Releases the endpoint, once both directions have ended."""


class StreamState(msgspec.Struct):
    """The state of one stream. It is part of a checkpoint."""

    is_reading: bool = True
    """Whether data may still pass from the endpoint to the guest. `is_writing` is the reverse."""
    is_writing: bool = True
    credit: int = WINDOW_BYTES
    """The number of bytes that the guest can accept."""
    consumed: int = 0
    """Bytes that were written to the endpoint but not yet returned to the guest as credit."""
    pending: bytearray = msgspec.field(default_factory=bytearray)
    has_received_eof: bool = False
    read_bytes: int = 0
    is_reset: bool = False
    """Whether the guest's end of a connection has gone. Its last data must not wait for the
    endpoint, whose peer may be blocked in a write that only a reset can end."""


class Streams:
    """The open streams of one VM, by number.

    Args:
        send: queues a frame for the guest.
    """

    def __init__(self, send: Callable[[Kind, int, bytes], None]) -> None:
        self._send = send
        self.states: dict[int, StreamState] = {}
        self.endpoints: dict[int, Endpoint] = {}
        self.written_bytes = 0

    def add(self, number: int, endpoint: Endpoint, state: StreamState) -> None:
        self.states[number], self.endpoints[number] = state, endpoint

    def receive(self, frame: Frame) -> None:
        """Applies a stream frame. Frames for a stream that has just closed are ignored.

        Raises:
            VmError: MX2100 if the guest exceeds a window.
        """
        state = self.states.get(frame.argument)
        if state is None:
            return
        if frame.kind is Kind.DATA and state.is_writing:
            state.pending += frame.payload
        elif frame.kind is Kind.EOF:
            state.has_received_eof = True
        elif frame.kind is Kind.CREDIT:
            state.credit += int.from_bytes(frame.payload, "little")
        elif frame.kind is Kind.RESET:
            state.is_reading = False
            state.is_reset = frame.argument >= FIRST_CONNECTION
        if max(state.credit, len(state.pending) + state.consumed) > WINDOW_BYTES:
            raise protocol_error(f"stream {frame.argument} exceeded its window")

    def interests(self, *, may_read: bool) -> Iterator[tuple[int | None, int]]:
        """Yields the descriptors and poll events that would allow progress."""
        for number, state in self.states.items():
            endpoint = self.endpoints[number]
            if may_read and state.is_reading and state.credit and endpoint.can_read():
                yield endpoint.fd, select.POLLIN
            if state.pending:
                yield endpoint.fd, select.POLLOUT

    def serve(
        self, readable: Collection[int | None], writable: Container[int | None], *, may_read: bool
    ) -> None:
        """Moves data in both directions, and closes the streams that have ended."""
        # Busy streams share one window per round, so that a quiet one waits for little data.
        size = max(_READ_BYTES_MIN, min(WINDOW_BYTES // max(len(readable), 1), READ_BYTES))
        for number, state in list(self.states.items()):
            endpoint = self.endpoints[number]
            if state.pending and (state.is_reset or endpoint.fd in writable):
                self._write(number, state, endpoint)
            if state.pending and state.is_reset:
                self._stop_writing(number, state)
            if state.is_writing and state.has_received_eof and not state.pending:
                state.is_writing = False
                endpoint.close_write()
            wants_data = may_read and state.is_reading and state.credit
            if wants_data and endpoint.fd in readable and endpoint.can_read():
                self._read(number, state, endpoint, size)
            if not (state.is_reading or state.is_writing):
                del self.states[number]
                self.endpoints.pop(number).close()

    def _read(self, number: int, state: StreamState, endpoint: Endpoint, size: int) -> None:
        try:
            data = endpoint.read(min(state.credit, size))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        state.credit -= len(data)
        state.read_bytes += len(data)
        state.is_reading = bool(data)
        self._send(Kind.DATA if data else Kind.EOF, number, data)

    def _write(self, number: int, state: StreamState, endpoint: Endpoint) -> None:
        try:
            count = endpoint.write(state.pending)
        except BlockingIOError:
            return
        except OSError:
            self._stop_writing(number, state)
            return
        del state.pending[:count]
        state.consumed += count
        self.written_bytes += count
        if state.consumed >= WINDOW_BYTES // 4:
            self._send(Kind.CREDIT, number, state.consumed.to_bytes(4, "little"))
            state.consumed = 0

    def _stop_writing(self, number: int, state: StreamState) -> None:
        state.pending.clear()
        state.is_writing = False
        self._send(Kind.RESET, number, b"")
