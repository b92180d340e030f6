"""Reads the sockets of many streams together, because each wake-up costs more than a chunk."""

from __future__ import annotations

import asyncio
import select
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_STREAMS_MIN: Final = 8
"""Fewer streams are read as soon as they have data."""
_PERIOD_S: Final = 0.018
"""How often more streams are read, unless that would take over half of the time."""


class StreamPoller:
    """Calls the readers of streaming sockets in rounds.

    Past capacity, rounds become rarer. Each stream then gets its chunks merged, which costs less,
    and new calls still start.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._readers: dict[int, Callable[[], None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._loop.add_reader(self._epoll, self._read_round)

    def add_reader(self, descriptor: int, reader: Callable[[], None]) -> None:
        """Calls `reader` in each round in which the descriptor is readable."""
        self._epoll.register(descriptor, select.EPOLLIN)
        self._readers[descriptor] = reader

    def remove_reader(self, descriptor: int) -> None:
        """Undoes `add_reader`."""
        self._epoll.unregister(descriptor)
        del self._readers[descriptor]

    def close(self) -> None:
        """Stops reading. Remove the readers first."""
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._epoll)
        self._epoll.close()

    def _read_round(self) -> None:
        loop, readers = self._loop, self._readers
        started_at, ready = loop.time(), self._epoll.poll(0, len(readers) + 1)
        try:
            for descriptor, _ in ready:
                if reader := readers.get(descriptor):
                    reader()
        finally:
            if ready and len(readers) >= _STREAMS_MIN:
                if self._timer is None:
                    loop.remove_reader(self._epoll)
                spent_s = loop.time() - started_at
                self._timer = loop.call_later(max(_PERIOD_S - spent_s, spent_s), self._read_round)
            elif self._timer is not None:
                self._timer = None
                loop.add_reader(self._epoll, self._read_round)
