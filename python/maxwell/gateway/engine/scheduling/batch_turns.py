"""Shares the turns that the calls of rival batches win at one limit, by the batches' weights.

The calls still bid one by one, so together they get what they would without weights, and other
work keeps its share. Each turn that one of them wins then goes to the batch that wins the same
auction with its weight as the bid multiplier, and there to the call that has waited longest.
"""

from __future__ import annotations

from collections import defaultdict
from math import isqrt
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.scheduling.bidder_tree import BidderTree, Offer
from maxwell.gateway.engine.scheduling.overdue_calls import OverdueCalls
from maxwell.gateway.engine.scheduling.queued_call import LOOP_DIVISOR
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall

_TEMPERATURE_LOG2: Final = 1
"""Shares then follow the square of the multiplier, whatever the node's temperature."""
_FULL_MULTIPLIER: Final = 8
"""That of the full weight. It keeps a looping call of the least weight within range."""


class BatchTurns:
    """The waiting calls of one pool's batches.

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
