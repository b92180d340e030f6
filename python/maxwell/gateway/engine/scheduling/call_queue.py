"""The calls that wait for one limit, in the order in which they will start.

A turn is the right to start next. It costs a number of auction wins that grows with the call's
size. Judged batches in the same pool are rivals, and share their calls' turns by their weights.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.engine.scheduling.batch_turns import BatchTurns
from maxwell.gateway.engine.scheduling.bidder_tree import CALL_WINS, BidderTree
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping

    from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
    from maxwell.gateway.engine.scheduling.provider_limit import Shortage
    from maxwell.gateway.engine.scheduling.queued_call import QueuedCall

_WINS_MAX: Final = 64 * CALL_WINS
_AVERAGED_CALLS: Final = 64
_SCALE: Final = 1 << 10


class RunningMean:
    """The mean of roughly the last 64 values, rounded down."""

    def __init__(self) -> None:
        self.count = self._scaled = 0

    @property
    def value(self) -> int:
        return self._scaled // _SCALE

    def add(self, value: int) -> None:
        self.count = min(_AVERAGED_CALLS, self.count + 1)
        self._scaled += (value * _SCALE - self._scaled) // self.count


class WonTurn(NamedTuple):
    """A turn that a call has got, and the bidders that have paid `wins` for it."""

    queue: CallQueue
    kind: str
    wins: int
    payers: tuple[tuple[BidderTree[QueuedCall], tuple[Hashable, ...]], ...]

    def correct(self, size: int) -> None:
        """Charges the bidders for the true size of the call."""
        wins = self.queue.wins(self.kind, size) - self.wins
        for bidders, path in self.payers:
            bidders.charge(path, wins)


class CallQueue:
    """A call first sits out its back-off, then bids, and once it has won waits only for room.

    Those stages are `_backing_off`, `bidders` and `_winners`. The caller asks for the `first` call,
    holds an `auction` if there is none, and calls `remove` and `on_served` when the call starts.
    A call whose client has left is not in `calls`, but may go on bidding on behalf of its retry.

    Attributes:
        calls: the calls whose clients are waiting.
        shortage: the limit that last kept the first call from starting.
        price_ppm: the price of the latest turn.
    """

    def __init__(self, terms: AuctionTerms) -> None:
        self._terms = terms
        self.bidders: Final[BidderTree[QueuedCall]] = BidderTree(terms)
        self._pools: dict[str, BatchTurns] = {}
        self._weighted: dict[QueuedCall, BatchTurns] = {}
        """The calls that share their turns with other batches."""
        self.calls: Final[dict[QueuedCall, None]] = {}
        self._winners: dict[QueuedCall, None] = {}
        self._backing_off: list[tuple[int, int, QueuedCall]] = []
        self._arrivals: list[int] = []
        """The `since_ns` of `calls`, in order. A call that comes back keeps its own."""
        self._numbers = count()
        self._sizes: dict[str, RunningMean] = {}  # The sizes of recent calls, by kind of limit.
        self._interval_ns = RunningMean()
        self.last_start_ns = 0
        self._served_ns: int | None = None  # The last start, unless the queue has emptied since.
        self.shortage: Shortage | None = None
        self.price_ppm = terms.reserve_ppm

    @property
    def has_rivals(self) -> bool:
        """Whether any call would start before a new one."""
        return bool(self.calls and (self._winners or len(self.bidders)))

    def add(self, call: QueuedCall, now_ns: int, *, has_won: bool) -> None:
        """Puts a call in the stage that applies now. It may be in the queue already."""
        if call not in self.calls:
            self.calls[call] = None
            insort(self._arrivals, call.since_ns)
        if call.not_before_ns > now_ns:
            self.remove_bid(call)
            heappush(self._backing_off, (call.not_before_ns, next(self._numbers), call))
        elif has_won:
            self._winners[call] = None
        else:
            if call not in self.bidders:
                self.bidders.add(call, call.path, call.offer(), call.cache_expires_ns)
            if self._pools:
                self._join_pool(call, now_ns)

    def set_weights(self, pools: Mapping[str, Mapping[str, int]], now_ns: int) -> None:
        kept = {self._pools[pool]: pools[pool] for pool in pools.keys() & self._pools.keys()}
        for call, turns in list(self._weighted.items()):
            batch, _ = call.batch_path
            if batch not in kept.get(turns, ()) or call.job.bidder.rival is None:
                self._leave_pool(call)
        self._pools = {pool: self._pools.get(pool) or BatchTurns(self._terms) for pool in pools}
        for pool, weights_ppm in pools.items():
            self._pools[pool].set_weights(weights_ppm)
        for call in self.calls:
            if call in self.bidders:
                self._join_pool(call, now_ns)

    def _join_pool(self, call: QueuedCall, now_ns: int) -> None:
        if call in self._weighted or (rival := call.job.bidder.rival) is None:
            return
        turns = self._pools.get(rival.pool)
        if turns is not None and rival.batch in turns.weights_ppm:
            call.join_batch(rival.batch, now_ns)
            turns.add(call)
            self._weighted[call] = turns

    def _leave_pool(self, call: QueuedCall) -> None:
        if (turns := self._weighted.pop(call, None)) is not None:
            turns.bidders.remove(call)

    def remove(self, call: QueuedCall) -> None:
        """Takes a call out, but lets it go on bidding for its place; see `remove_bid`."""
        if call in self.calls:
            del self.calls[call], self._arrivals[bisect_left(self._arrivals, call.since_ns)]
        self._winners.pop(call, None)
        self._leave_pool(call)
        if not self.calls:
            self._served_ns = None
            self._backing_off.clear()

    def remove_bid(self, call: QueuedCall) -> None:
        if call in self.bidders:
            self.bidders.remove(call)
            self._leave_pool(call)

    def first(self, now_ns: int) -> QueuedCall | None:
        """Returns the call that has won the next turn, if one has."""
        while self._backing_off and self._backing_off[0][0] <= now_ns:
            due_ns, _, call = heappop(self._backing_off)
            if call in self.calls and call.not_before_ns == due_ns:
                self.add(call, now_ns, has_won=call.has_won)
        return next(iter(self._winners), None)

    def auction(
        self, size_of: Callable[[QueuedCall], tuple[str, int | None]], now_ns: int
    ) -> QueuedCall | None:
        """Sells the next turn. `size_of` returns the binding limit and a call's size in it."""
        while len(self.bidders):
            winner, self.price_ppm = self.bidders.choose(now_ns)
            turns = self._weighted.get(winner)
            call = winner if turns is None else turns.choose(winner, now_ns)
            kind, size = size_of(call)
            wins = CALL_WINS if size is None else self.wins(kind, size)
            self.bidders.take_turn(winner, wins, now_ns)
            payers = ((self.bidders, winner.path),)
            if turns is not None:
                turns.bidders.take_turn(call, wins, now_ns)
                payers += ((turns.bidders, call.batch_path),)
            self.remove_bid(call)
            call.on_won(WonTurn(self, kind, wins, payers), self.price_ppm)
            if call in self.calls:
                self._winners[call] = None
                return call
        return None

    def wins(self, kind: str, size: int) -> int:
        """Returns the wins that a call costs, by comparing it with recent ones."""
        mean = self._sizes.setdefault(kind, RunningMean())
        mean.add(size)
        return max(1, min(_WINS_MAX, CALL_WINS * max(1, size) // max(1, mean.value)))

    def on_served(self, now_ns: int) -> None:
        self.last_start_ns = now_ns
        if self._served_ns is not None:
            self._interval_ns.add(now_ns - self._served_ns)
        self._served_ns = now_ns if self.calls else None

    def turns_within(self, duration_ns: int, now_ns: int) -> int:
        """Estimates how many calls will start in some time; 0 until the pace is known."""
        if not self._interval_ns.count:
            return 0
        return duration_ns // max(1, self._interval_ns.value, now_ns - self.last_start_ns)

    def longest_wait_ns(self, now_ns: int) -> int:
        return now_ns - self._arrivals[0] if self._arrivals else 0

    def remaining_wait_ns(self, call: QueuedCall, room_in_ns: int | None, now_ns: int) -> int:
        """Estimates how much longer a call will wait, given when one will fit, if that is known."""
        waited_ns, interval_ns = now_ns - call.since_ns, self._interval_ns.value
        left_ns = (len(self._winners) - (call in self._winners)) * interval_ns
        if not call.has_won:
            left_ns = left_ns + max(0, len(self.bidders) * interval_ns - waited_ns)
        if room_in_ns is not None:
            left_ns += room_in_ns
        elif self._served_ns is None or now_ns - self._served_ns > 2 * interval_ns + NS_PER_S:
            left_ns = max(left_ns, 2 * waited_ns)  # The queue is not moving.
        return max(left_ns, call.not_before_ns - now_ns)
