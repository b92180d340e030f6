"""Shares the turns to start that rival batches' calls win at one limit, by the batches' weights.

The calls still bid one by one, so together they get what they would without weights, and other
work keeps its share. Each turn that one of them wins then goes to the batch that wins the same
auction with its weight as the bid multiplier, and there to the call that has waited longest.

Some calls are overdue: the weights must not keep them waiting any longer. Such a call goes next. In
a batch below the full weight, `PPM`, it may take a rival's turn only in return for one that its
batch has given up. A short timeout would otherwise win more turns than without weights.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from heapq import heapify, heappop, heappush
from itertools import count
from math import isqrt
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.scheduling.bidder_tree import BidderTree, Offer
from maxwell.gateway.engine.scheduling.queued_call import LOOP_DIVISOR
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall

_TEMPERATURE_LOG2: Final = 1
"""Shares then follow the square of the multiplier, whatever the node's temperature."""
_FULL_MULTIPLIER: Final = 8
"""The full weight's. It keeps the multiplier of a looping call of the least weight within range."""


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


class BatchTurns:
    """The waiting calls of one pool, which is a set of batches that are weighed against each other.

    Attributes:
        bidders: the calls, by batch and by whether they loop.
        weights_ppm: by batch.
    """

    def __init__(self, terms: AuctionTerms) -> None:
        self._bid_ppm = terms.reserve_ppm
        terms = terms._replace(temperature_log2=_TEMPERATURE_LOG2)
        self.bidders: Final[BidderTree[QueuedCall]] = BidderTree(terms, serves_oldest=False)
        self.weights_ppm: Mapping[str, int] = {}
        self._overdue = OverdueCalls(self.bidders)
        self._undelayed: defaultdict[str, list[QueuedCall]] = defaultdict(list)
        """By batch, those since it last gave up a turn. They may include calls that have left."""

    def set_weights(self, weights_ppm: Mapping[str, int]) -> None:
        """Replaces the weights. A batch that has none must have no call here."""
        before, self.weights_ppm = self.weights_ppm, weights_ppm
        for batch in before.keys() - weights_ppm.keys():
            self.bidders.forget((batch, False))
            self.bidders.forget((batch, True))
        calls = list(self.bidders)
        self._undelayed.clear()
        for call in calls:
            self.bidders.rebid(call, self._offer(call))
            self._undelayed[call.batch_path[0]].append(call)
        self._overdue.refresh(calls)

    def add(self, call: QueuedCall) -> None:
        self.bidders.add(call, call.batch_path, self._offer(call))
        self._overdue.add(call)
        self._undelayed[call.batch_path[0]].append(call)

    def choose(self, winner: QueuedCall, now_ns: int) -> QueuedCall:
        """Returns the call that gets the turn of `winner`, which must then be served."""
        if not winner.may_yield(now_ns):
            return winner
        batch, _ = winner.batch_path
        call = self._overdue.first(batch, self.weights_ppm, now_ns)
        if call is None:
            call = self.bidders.choose(now_ns).call
        if call.batch_path[0] != batch:
            self._overdue.on_turn_passed(batch, call.batch_path[0])
            for delayed in self._undelayed.pop(batch, ()):
                delayed.holder.has_yielded |= delayed in self.bidders
        return call

    def _offer(self, call: QueuedCall) -> Offer:
        batch, is_looping = call.batch_path
        multiplier_ppm = _FULL_MULTIPLIER * isqrt(self.weights_ppm[batch] * PPM)
        if is_looping:
            multiplier_ppm //= LOOP_DIVISOR
        return Offer(self._bid_ppm * multiplier_ppm, self._bid_ppm, multiplier_ppm)
