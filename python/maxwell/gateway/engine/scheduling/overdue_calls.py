"""Finds the calls that the weights of their batches must not keep waiting any longer.

Such a call goes next. In a batch that is behind, it may take a rival's turn only in return for one
that its batch has given up. A short timeout would otherwise win more turns than without weights.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from heapq import heapify, heappop, heappush
from itertools import count
from typing import TYPE_CHECKING

from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall


class OverdueCalls:
    """The deadlines of the calls that are `waiting`. Its records may include calls that left."""

    def __init__(self, waiting: Container[QueuedCall]) -> None:
        self._waiting = waiting
        self._deadlines: list[tuple[int, int, QueuedCall]] = []
        """A heap of `QueuedCall.due_ns`."""
        self._numbers = count()
        self._owed_turns = Counter[str]()
        """By batch, the turns that it has given up and not got back."""
        self._unentitled: defaultdict[str, deque[QueuedCall]] = defaultdict(deque)
        """By batch, the overdue calls that must wait for one of its own turns."""

    def add(self, call: QueuedCall) -> None:
        heappush(self._deadlines, (call.due_ns, next(self._numbers), call))

    def refresh(self, calls: Sequence[QueuedCall]) -> None:
        """Reads the deadlines again, which a client that gives up can bring forward."""
        self._deadlines = [(call.due_ns, next(self._numbers), call) for call in calls]
        heapify(self._deadlines)
        self._unentitled.clear()
        # Only the calls that still wait can have been delayed by those turns.
        self._owed_turns &= Counter(call.batch_path[0] for call in calls)

    def on_turn_passed(self, giver: str, taker: str) -> None:
        self._owed_turns[giver] += 1
        self._owed_turns[taker] = max(0, self._owed_turns[taker] - 1)

    def first(self, winner: str, weights_ppm: Mapping[str, int], now_ns: int) -> QueuedCall | None:
        """Returns the longest overdue call that may have a turn which the batch `winner` won."""
        entitled = self._first_entitled(weights_ppm, now_ns)
        own = self._unentitled[winner]
        while own and not self._is_overdue(own[0], now_ns):
            own.popleft()
        if own and (entitled is None or own[0].due_ns <= entitled.due_ns):
            return own[0]
        return entitled

    def _first_entitled(self, weights_ppm: Mapping[str, int], now_ns: int) -> QueuedCall | None:
        while self._deadlines and self._deadlines[0][0] <= now_ns:
            _, _, call = self._deadlines[0]
            if self._is_overdue(call, now_ns):
                batch, _ = call.batch_path
                if weights_ppm[batch] == PPM or self._owed_turns[batch]:
                    return call
                self._unentitled[batch].append(call)
            heappop(self._deadlines)
        return None

    def _is_overdue(self, call: QueuedCall, now_ns: int) -> bool:
        return call in self._waiting and call.due_ns <= now_ns
