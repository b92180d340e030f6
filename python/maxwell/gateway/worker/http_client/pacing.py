"""Reads the sockets of many streams together, because each wake-up costs more than a chunk."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from maxwell._native import SocketReader, StreamRounds

if TYPE_CHECKING:
    from collections.abc import Callable

_STREAMS_MIN: Final = 8
"""Fewer streams are read as soon as they have data."""
_PERIOD_S: Final = 0.023
"""How often more streams are read. A chunk may be delayed by 25 ms."""
type _Deliver = Callable[[bytes | None, bool], None]


class StreamPoller:
    """Reads streaming sockets in rounds. Python gets only what native code cannot forward itself.

    Past capacity, rounds become rarer. Each stream then gets its chunks merged, which costs less,
    and new calls still start. While there are streams, the loop's selector must wait with `run`.
    """

    def __init__(self) -> None:
        self._rounds = StreamRounds(_STREAMS_MIN, _PERIOD_S)
        self._receivers: dict[int, _Deliver] = {}

    def __len__(self) -> int:
        return len(self._receivers)

    def add(self, descriptor: int, reader: SocketReader, deliver: _Deliver) -> None:
        """Reads a socket in each round in which it is readable."""
        self._rounds.add(reader)
        self._receivers[descriptor] = deliver

    def remove_reader(self, descriptor: int) -> None:
        """Undoes `add`."""
        self._rounds.remove(descriptor)
        del self._receivers[descriptor]

    def run(self, selector: int, timeout_s: float) -> tuple[bool, float]:
        """Reads streams until the event loop may have work.

        Returns whether the descriptor `selector` may be readable, and the time spent asleep.
        """
        has_events, slept_s, deliveries = self._rounds.run(selector, timeout_s)
        for descriptor, delivery in deliveries:
            try:
                self._receivers[descriptor](*delivery)
            except Exception as error:  # A bug must not cost the other streams their data.
                context = {"message": "a stream failed", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)
        return has_events, slept_s
