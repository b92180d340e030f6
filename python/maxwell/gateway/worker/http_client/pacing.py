"""Reads the sockets of many streams together, because each wake-up costs more than a chunk."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeAlias

from maxwell._native import SocketReader, StreamRounds

if TYPE_CHECKING:
    from collections.abc import Callable

_STREAMS_MIN: Final = 8
"""Fewer streams are read as soon as they have data."""
_PERIOD_S: Final = 0.021
"""How often more streams are read, unless that takes over half of the time. A chunk may be delayed
by 25 ms.
"""
_Deliver: TypeAlias = "Callable[[bytes | None, bool], None]"


class StreamPoller:
    """Reads streaming sockets in rounds. Only the data that no relay takes reaches Python.

    Past capacity, rounds become rarer. Each stream then gets its chunks merged, which costs less,
    and new calls still start.
    """

    def __init__(self) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self._rounds = StreamRounds()
        self._receivers: dict[int, _Deliver] = {}
        self._timer: asyncio.TimerHandle | None = None
        self.loop.add_reader(self._rounds.fileno(), self._run_round)

    def add(self, descriptor: int, reader: SocketReader, deliver: _Deliver) -> None:
        """Reads a socket in each round in which it is readable."""
        self._rounds.add(reader)
        self._receivers[descriptor] = deliver

    def remove_reader(self, descriptor: int) -> None:
        """Undoes `add`."""
        self._rounds.remove(descriptor)
        del self._receivers[descriptor]

    def close(self) -> None:
        """Stops reading. Remove the sockets first."""
        if self._timer is not None:
            self._timer.cancel()
        self.loop.remove_reader(self._rounds.fileno())

    def _run_round(self) -> None:
        loop, rounds = self.loop, self._rounds
        started_at = loop.time()
        read_count, deliveries = rounds.run_round()
        for descriptor, delivery in deliveries:
            try:
                self._receivers[descriptor](*delivery)
            except Exception as error:  # A bug must not cost the other streams their data.
                loop.call_exception_handler({"message": "a stream failed", "exception": error})
        if read_count and len(self._receivers) >= _STREAMS_MIN:
            if self._timer is None:
                loop.remove_reader(rounds.fileno())
            spent_s = loop.time() - started_at
            self._timer = loop.call_later(max(_PERIOD_S - spent_s, spent_s), self._run_round)
        elif self._timer is not None:
            self._timer = None
            loop.add_reader(rounds.fileno(), self._run_round)
