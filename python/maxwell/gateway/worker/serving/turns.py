"""Starts waiting requests in an order that divides the gateway's time equally among jobs."""

from __future__ import annotations

import asyncio
import heapq
from itertools import count
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_UNIT_BYTES: Final = 1 << 16
"""A request costs one unit, and one more for this much of its body."""
_UNITS_MAX: Final = 32
"""A child process decodes a larger body."""


class Share:
    """One job's position in `Turns`."""

    __slots__ = ("finish",)

    def __init__(self) -> None:
        self.finish = 0.0


class Turns:
    """A weighted fair queue: a small request overtakes large ones, and a quiet job a busy one.

    After a request has started, the next waits for one iteration of the event loop per unit. The
    calls in progress, which need many iterations, therefore do not wait for a backlog.
    `_rest` counts those iterations. Requests start in the order of `Share.finish`: the units that
    their job has asked for, counted from `_virtual_time` so that an idle job saves none up.

    Args:
        idle_count: changes when the loop has had nothing to run, which makes that wait needless.

    Attributes:
        longest_wait_s: the longest wait of a request since the caller last reset it.
    """

    def __init__(self, idle_count: Callable[[], int] = lambda: 0) -> None:
        self._idle_count = idle_count
        self._started_at_count, self._started_units = -1, 0
        self._loop = asyncio.get_running_loop()
        self._queue: list[tuple[float, int, int, asyncio.Future[None]]] = []
        self._order = count()
        self._virtual_time = 0.0
        self._is_resting = False
        self.longest_wait_s = 0.0

    def __len__(self) -> int:
        return len(self._queue)

    async def wait(self, share: Share, size_bytes: int) -> None:
        """Returns when a job's request may start."""
        units = min(1 + size_bytes // _UNIT_BYTES, _UNITS_MAX)
        share.finish = max(share.finish, self._virtual_time) + units
        if not self._is_resting:
            if (idle_count := self._idle_count()) != self._started_at_count:
                self._virtual_time = share.finish
                self._started_at_count, self._started_units = idle_count, units
                return
            self._started_at_count = -1
            self._rest(self._started_units)
        turn, since = self._loop.create_future(), self._loop.time()
        heapq.heappush(self._queue, (share.finish, next(self._order), units, turn))
        await turn
        self.longest_wait_s = max(self.longest_wait_s, self._loop.time() - since)

    def _rest(self, iterations: int) -> None:
        self._is_resting = True
        if iterations:
            self._loop.call_soon(self._rest, iterations - 1)
            return
        while self._queue:
            _, _, units, turn = heapq.heappop(self._queue)
            if not turn.cancelled():
                self._virtual_time += units / (1 + len(self._queue))
                turn.set_result(None)
                self._rest(units)
                return
        self._is_resting = False
