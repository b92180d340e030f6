"""Accepts connections on a job's listeners, and opens a stream into the guest for each."""

from __future__ import annotations

import socket
import time
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.job_listeners import EXEC_SERVICE
from maxwell.runtimes.vm.endpoints import Connection, Refusal
from maxwell.runtimes.vm.protocol import EXITED, FIRST_INBOUND, STDERR, WINDOW_BYTES, Kind, encode
from maxwell.runtimes.vm.streams import Endpoint, StreamState

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from maxwell.runtimes.vm.session import SessionState
    from maxwell.runtimes.vm.streams import Streams

PUBLISHED_MAX: Final = 256
"""Connections to all published ports. With half a window each, the agent buffers 32 MiB."""
EXECS_MAX: Final = 352
"""More than the API's slots for one job.

With the published and the guest's own connections, this fits in 1,024 descriptors.
"""
_RETRY_S: Final = 0.5
_OLD_AGENT: Final = encode(
    Kind.DATA,
    STDERR,
    b"maxwell: this VM was started by a release without exec and cp; submit the job again\n",
) + encode(Kind.EXITED, 0, EXITED.pack(126, 0, False))


class Inbound:
    """The connections from the host into one VM. Those beyond a limit wait in the backlog.

    Exec has odd stream numbers and published ports have even ones, so each has its own limit.

    The runner accepts nothing during a change set: a new process would freeze in the command's
    cgroup, and the agent would wait for it.

    Args:
        listeners: the service of each listening descriptor.
    """

    def __init__(
        self,
        listeners: Mapping[int, int],
        streams: Streams,
        state: SessionState,
        send: Callable[[Kind, int, bytes], None],
    ) -> None:
        self._listeners = listeners
        self._streams = streams
        self._state = state
        self._send = send
        self._retry_at_s = 0.0

    @property
    def numbers(self) -> list[int]:
        """The open streams."""
        return [number for number in self._streams.states if number >= FIRST_INBOUND]

    @property
    def has_output(self) -> bool:
        """Whether a client has yet to receive the end of the guest's data."""
        return any(self._streams.states[number].is_writing for number in self.numbers)

    def descriptors(self) -> list[int]:
        """Returns the listeners that may accept a connection."""
        if not self._listeners or time.monotonic() < self._retry_at_s:
            return []
        numbers = self.numbers
        execs = sum(number % 2 for number in numbers)
        may_exec, may_publish = execs < EXECS_MAX, len(numbers) - execs < PUBLISHED_MAX
        return [
            descriptor
            for descriptor, service in self._listeners.items()
            if (may_exec if service == EXEC_SERVICE else may_publish)
        ]

    def accept(self, ready: Container[int]) -> None:
        """Accepts one connection on each ready listener. No change set may be in progress."""
        for descriptor, service in self._listeners.items():
            if descriptor not in ready or descriptor not in self.descriptors():
                continue
            try:
                self._open(_accept(descriptor), service)
            except BlockingIOError, ConnectionError:
                pass
            except OSError:  # Without free descriptors, the listener stays readable.
                self._retry_at_s = time.monotonic() + _RETRY_S

    def probe(self, port: int) -> StreamState:
        """Opens an empty connection to a port. The guest resets it only if nothing listens."""
        number, state = self._next_number(is_exec=False), StreamState()
        self._streams.add(number, Endpoint(), state)
        self._send(Kind.CONNECT, number, port.to_bytes(2, "little"))
        return state

    def _open(self, connection: socket.socket, service: int) -> None:
        is_exec = service == EXEC_SERVICE
        number = self._next_number(is_exec=is_exec)
        if self._state.accepts_inbound:
            state = StreamState(credit=WINDOW_BYTES if is_exec else WINDOW_BYTES // 2)
            self._streams.add(number, Connection(connection), state)
            self._send(Kind.CONNECT, number, service.to_bytes(2, "little"))
        else:
            state = StreamState(pending=bytearray(_OLD_AGENT * is_exec), has_received_eof=True)
            self._streams.add(number, Refusal(connection), state)

    def _next_number(self, *, is_exec: bool) -> int:
        """Avoids recent numbers, because frames for a closed stream may still arrive."""
        while True:
            self._state.inbound_count += 1
            number = FIRST_INBOUND + (2 * self._state.inbound_count + is_exec) % FIRST_INBOUND
            if number not in self._streams.states:
                return number


def _accept(descriptor: int) -> socket.socket:
    listener = socket.socket(fileno=descriptor)
    try:
        connection, _ = listener.accept()
    finally:
        listener.detach()
    if connection.family != socket.AF_UNIX:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection
