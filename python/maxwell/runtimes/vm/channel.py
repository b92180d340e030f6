"""The host's end of the channel to a guest agent, including its snapshot handshakes."""

from __future__ import annotations

import os
import select
import time
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.protocol import (
    VERSION,
    WAKE,
    WINDOW_BYTES,
    FrameDecoder,
    Kind,
    encode,
    protocol_error,
)

if TYPE_CHECKING:
    import socket

    from maxwell.runtimes.vm.monitors.base import Monitor
    from maxwell.runtimes.vm.protocol import Frame
    from maxwell.runtimes.vm.timeout import ActiveTimeout

_READ_BYTES: Final = 256 << 10
_UNREAD_BYTES_MAX: Final = 32 << 20
"""Far more than a command line and a window of input, which is all that a working agent owes."""


class AgentChannel:
    """Sends and receives frames without blocking.

    Attributes:
        is_awake: whether the agent has answered WAKE, and has not yet answered QUIESCE.
        deferred: the frames that were sent after QUIESCE. They follow the next WAKE.
    """

    def __init__(self, monitor: Monitor, deferred: bytes = b"") -> None:
        self._monitor = monitor
        self._socket: socket.socket | None = None
        self._decoder = FrameDecoder()
        self._outbox = bytearray()
        self._is_deferring = True
        self.deferred = bytearray(deferred)
        self.is_awake = False

    def wake(self, timeout: ActiveTimeout) -> None:
        """Connects to the agent, sets the guest's clock and reseeds its random number generator."""
        if not self.is_awake:
            self._socket = self._monitor.connect(timeout)
            self._socket.setblocking(False)
        self._outbox += encode(Kind.WAKE, 0, WAKE.pack(time.time_ns(), os.urandom(32)))
        self._outbox += self.deferred
        self.deferred.clear()
        self._is_deferring = False

    def quiesce(self) -> None:
        """Asks the agent to stop sending. Once `is_awake` is False, no frame is in flight."""
        self.send(Kind.QUIESCE)
        self._is_deferring = True

    def send(self, kind: Kind, argument: int = 0, payload: bytes = b"") -> None:
        queue = self.deferred if self._is_deferring else self._outbox
        queue += encode(kind, argument, payload)
        if len(queue) > _UNREAD_BYTES_MAX:
            raise protocol_error("it does not read its input")

    @property
    def has_room(self) -> bool:
        """Whether more stream data should be sent."""
        return not self._is_deferring and len(self._outbox) < WINDOW_BYTES

    def interest(self) -> tuple[int, int]:
        assert self._socket is not None
        return self._socket.fileno(), select.POLLIN | (select.POLLOUT if self._outbox else 0)

    def exchange(self) -> list[Frame]:
        """Writes queued frames, and returns the received ones except for handshakes.

        Raises:
            VmError: MX2100 if the VM has stopped or a frame is malformed.
        """
        self.flush()
        assert self._socket is not None
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return []
        except OSError:
            data = b""
        if not data:
            raise self._monitor.process.failure()
        return [frame for frame in self._decoder.feed(data) if not self._is_handshake(frame)]

    def flush(self) -> None:
        assert self._socket is not None
        if self._outbox:
            try:
                del self._outbox[: self._socket.send(self._outbox)]
            except BlockingIOError:
                pass
            except OSError:
                self._outbox.clear()  # The next read reports why the connection was closed.

    def _is_handshake(self, frame: Frame) -> bool:
        if frame.kind is Kind.READY:
            if frame.argument != VERSION:
                raise protocol_error(f"it uses version {frame.argument} instead of {VERSION}")
            self.is_awake = True
        elif not self.is_awake or (frame.kind is Kind.QUIESCED and not self._is_deferring):
            raise protocol_error(f"unexpected {frame.kind.name} frame")
        elif frame.kind is Kind.QUIESCED:
            self.is_awake = False
        return frame.kind in {Kind.READY, Kind.QUIESCED}

    def wait_until_awake(self, timeout: ActiveTimeout, *, is_awake: bool = True) -> None:
        """Completes a handshake with a guest that runs no command."""
        while self.is_awake != is_awake:
            self._monitor.process.wait_for(timeout, self.interest())
            self.exchange()
