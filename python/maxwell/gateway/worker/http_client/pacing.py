"""Reads the sockets of many streams together, because each wake-up costs more than a chunk."""

from __future__ import annotations

import asyncio
import select
from typing import Final, Protocol

_STREAMS_MIN: Final = 8
"""Fewer streams are read as soon as they have data."""
_PERIOD_S: Final = 0.021
"""How often more streams are read, unless that takes over half of the time. A chunk may be delayed
by 25 ms.
"""


class PacedSocket(Protocol):
    """The steps of a read; see `ProviderConnection`."""

    def receive(self) -> None: ...
    def decrypt(self) -> None: ...
    def deliver(self) -> None: ...


class StreamPoller:
    """Reads streaming sockets in rounds.

    A round takes each step for all sockets before the next, which keeps that step's code in the
    processor's caches. Past capacity, rounds become rarer. Each stream then gets its chunks merged,
    which costs less, and new calls still start.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._sockets: dict[int, PacedSocket] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._loop.add_reader(self._epoll, self._run_round)

    def add(self, descriptor: int, socket: PacedSocket) -> None:
        """Reads a socket in each round in which it is readable."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._sockets[descriptor] = socket

    def remove_reader(self, descriptor: int) -> None:
        """Undoes `add`."""
        self._epoll.unregister(descriptor)
        del self._sockets[descriptor]

    def close(self) -> None:
        """Stops reading. Remove the sockets first."""
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._epoll)
        self._epoll.close()

    def _run_round(self) -> None:
        loop, sockets = self._loop, self._sockets
        started_at = loop.time()
        ready = [sockets[descriptor] for descriptor, _ in self._epoll.poll(0, len(sockets) + 1)]
        for socket in ready:
            socket.receive()
        for socket in ready:
            socket.decrypt()
        for socket in ready:
            try:
                socket.deliver()
            except Exception as error:  # A bug must not cost the other streams their data.
                loop.call_exception_handler({"message": "a stream failed", "exception": error})
        if ready and len(sockets) >= _STREAMS_MIN:
            if self._timer is None:
                loop.remove_reader(self._epoll)
            spent_s = loop.time() - started_at
            self._timer = loop.call_later(max(_PERIOD_S - spent_s, spent_s), self._run_round)
        elif self._timer is not None:
            self._timer = None
            loop.add_reader(self._epoll, self._run_round)
