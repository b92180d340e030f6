"""Chooses the next of the calls that wait for one limit.

Bidders form a tree, such as account, grant and job. Each node runs the CPU auction among its
children, so a bidder's share does not depend on how many descendants it has. Wins are of equal
size and calls are not, so a bidder owes wins in proportion to its previous call. The first to win
all that it owes gets the turn. Two rules come before the auction:

- An eighth of a node's capacity goes to the child that has waited longest, whatever it bids.
- A call whose prompt cache is about to expire goes next, unless its bidder is far ahead already.

An average call costs 16 wins. After one of twice that size, a bidder owes 32, so an equal rival
with average calls gets about two turns first. `choose` repeats each node's auction until a child
has paid off its wins, and descends to a leaf. `take_turn` then sets the new debts along that path.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell._native import Auction
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

CALL_WINS: Final = 16
"""The wins that a call of average size costs. More of them make waits more even."""
OLDEST_DIVISOR: Final = 8
EXPIRY_MARGIN_NS: Final = 45 * NS_PER_S
_OWED_WINS_MAX: Final = 2 * CALL_WINS
"""The most that a bidder owes for turns that it did not win, besides two of its calls."""
_UNSERVED_NS: Final = 120 * NS_PER_S
"""After this long without a turn, a bidder may save a cache whatever it owes."""


class AuctionTerms(NamedTuple):
    """The engine's settings for every auction."""

    temperature_log2: int
    reserve_ppm: int
    seed: bytes


class Offer(NamedTuple):
    """A call's bid. Offers sort by `score`, the product of the other fields."""

    score: int
    bid_ppm: int
    quality_ppm: int


class _Entry[T](NamedTuple):
    nodes: list[_Node[T]]
    """From the root's child to the leaf."""
    offer: Offer


class _Node[T]:
    def __init__(self, parent: _Node[T] | None, key: Hashable) -> None:
        self.parent: Final = parent
        self.key: Final = key
        self.children: Final[dict[Hashable, _Node[T]]] = {}
        self.waiting: Final[dict[_Node[T], None]] = {}
        """The children that have calls, longest without a turn first."""
        self.calls: Final[dict[T, None]] = {}
        """The calls of a leaf, oldest first."""
        self.offers: Final[list[Offer]] = []
        """Those of all calls below, in order. The node bids the highest."""
        self.expiring: Final[list[tuple[int, int, T]]] = []
        """A heap of the calls below by the time at which their caches expire."""
        self.auction: Auction | None = None
        self.bidders: Final[dict[int, _Node[T]]] = {}
        self.oldest_credit = 0
        """Positive if the next turn belongs to the child that has waited longest."""
        self.bidder: int | None = None  # Its ID in its parent's auction.
        self.owed_wins = CALL_WINS
        self.wins = self.prices_ppm = 0  # Its wins since its last turn, and their summed prices.
        self.served_ns = -_UNSERVED_NS


class Turn[T](NamedTuple):
    """The call that goes next, and the price at which it won."""

    call: T
    price_ppm: int


class BidderTree[T]:
    """The calls that bid for one limit. Each operation makes O(log n) comparisons, amortised.

    Args:
        serves_oldest: whether an eighth of the turns go to the bidders that have waited longest.
    """

    def __init__(self, terms: AuctionTerms, *, serves_oldest: bool = True) -> None:
        self._terms = terms
        self._serves_oldest = serves_oldest
        self._root = _Node[T](None, None)
        self._entries: dict[T, _Entry[T]] = {}
        self._numbers = count()
        self._by_age: list[_Node[T]] = []
        """The nodes that gave the latest turn to their oldest child."""

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, call: T) -> bool:
        return call in self._entries

    def __iter__(self) -> Iterator[T]:
        """Yields the calls in the order in which they were added."""
        return iter(self._entries)

    @property
    def best_score(self) -> int:
        return max((node.offers[-1].score for node in self._root.waiting), default=0)

    def add(self, call: T, path: tuple[Hashable, ...], offer: Offer, expires_ns: int = 0) -> None:
        """Adds a call of the bidder at `path`. `expires_ns` is that of its cache, or 0."""
        node, nodes = self._root, list[_Node[T]]()
        for key in path:
            if expires_ns:
                heappush(node.expiring, (expires_ns, next(self._numbers), call))
            if (child := node.children.get(key)) is None:
                child = node.children[key] = _Node(node, key)
            nodes.append(node := child)
        node.calls[call] = None
        self._entries[call] = _Entry(nodes, offer)
        self._replace_offer(nodes, None, offer)

    def rebid(self, call: T, offer: Offer) -> None:
        if (entry := self._entries[call]).offer != offer:
            self._entries[call] = _Entry(entry.nodes, offer)
            self._replace_offer(entry.nodes, entry.offer, offer)

    def remove(self, call: T) -> None:
        """Removes a call. Its bidder keeps the wins that it has."""
        entry = self._entries.pop(call)
        del entry.nodes[-1].calls[call]
        self._replace_offer(entry.nodes, entry.offer, None)

    def choose(self, now_ns: int) -> Turn[T]:
        """Returns the call that goes next, which must then be given to `take_turn`."""
        node, price_ppm = self._root, 0
        self._by_age.clear()
        while not node.calls:
            node, child_ppm = self._choose_child(node, now_ns)
            price_ppm = price_ppm or child_ppm  # A bidder's own jobs do not raise its price.
        call = next(iter(node.calls))
        return Turn(call, min(price_ppm, self._entries[call].offer.bid_ppm))

    def take_turn(self, call: T, wins: int, now_ns: int) -> None:
        """Charges the bidders of a call for a turn that costs `wins`. The call stays."""
        for node in self._entries[call].nodes:
            parent = node.parent
            assert parent is not None
            if len(parent.waiting) > 1:
                # A turn given by age costs seven times what another earns, so it gets an eighth.
                parent.oldest_credit += wins * (1 - OLDEST_DIVISOR * (parent in self._by_age))
                node.owed_wins = min(max(0, node.owed_wins), _OWED_WINS_MAX + wins) + wins
            node.wins = node.prices_ppm = 0
            node.served_ns = now_ns
            parent.waiting[node] = parent.waiting.pop(node)

    def charge(self, path: tuple[Hashable, ...], wins: int) -> None:
        """Corrects what a bidder owes, once the true size of its call is known."""
        node = self._root
        for key in path:
            if (child := node.children.get(key)) is None:
                return
            if any(rival is not child for rival in node.waiting):
                child.owed_wins += wins
            node = child

    def forget(self, path: tuple[Hashable, ...]) -> None:
        """Drops a bidder that has no calls, and each ancestor that has no other descendant."""
        node = self._root
        for key in path:
            if (node := node.children.get(key)) is None:
                return
        assert not node.offers, "BUG: a bidder was dropped while its calls waited"
        while (parent := node.parent) is not None:
            del parent.children[node.key]
            if parent.auction is not None and node.bidder is not None:
                parent.auction.remove(node.bidder)
                del parent.bidders[node.bidder]
            if parent.children:
                return
            node = parent
        node.expiring.clear()

    def _replace_offer(self, nodes: list[_Node[T]], old: Offer | None, new: Offer | None) -> None:
        """Swaps an offer along a call's path, and updates each node's bid in its parent."""
        for node in nodes:
            offers, parent = node.offers, node.parent
            assert parent is not None
            before = offers[-1] if offers else None
            if old is not None:
                del offers[bisect_left(offers, old)]
            if new is not None:
                insort(offers, new)
            if not offers:
                del parent.waiting[node]
                if parent.auction is not None and node.bidder is not None:
                    parent.auction.sleep(node.bidder)
            elif offers[-1] != before:
                parent.waiting.setdefault(node)
                if parent.auction is not None:
                    self._bid(parent, parent.auction, node)

    def _bid(self, parent: _Node[T], auction: Auction, node: _Node[T]) -> None:
        if node.bidder is None:
            node.bidder = auction.add(next(self._numbers))
            parent.bidders[node.bidder] = node
        auction.bid(node.bidder, node.offers[-1].bid_ppm, node.offers[-1].quality_ppm)

    def _choose_child(self, node: _Node[T], now_ns: int) -> tuple[_Node[T], int]:
        reserve_ppm, oldest = self._terms.reserve_ppm, next(iter(node.waiting))
        expiring = self._expiring_child(node, now_ns)
        if len(node.waiting) == 1:
            return oldest, reserve_ppm
        if self._serves_oldest and node.oldest_credit > 0:
            self._by_age.append(node)
            return oldest, reserve_ppm
        if expiring is not None:
            return expiring, reserve_ppm
        if (auction := node.auction) is None:
            auction = node.auction = Auction(*self._terms)
            for child in node.waiting:
                self._bid(node, auction, child)
        while True:
            decision = auction.decide()
            assert decision is not None, "BUG: a waiting call bids less than the reserve price"
            winner, price_ppm = decision
            child = node.bidders[winner]
            child.wins += 1
            child.prices_ppm += price_ppm
            child.owed_wins -= 1
            if child.owed_wins <= 0:
                return child, child.prices_ppm // child.wins

    def _expiring_child(self, node: _Node[T], now_ns: int) -> _Node[T] | None:
        heap = node.expiring
        while heap:
            expires_ns, _, call = heap[0]
            entry = self._entries.get(call)
            if entry is not None and expires_ns > now_ns:
                if expires_ns > now_ns + EXPIRY_MARGIN_NS:
                    break
                child = next((one for one in entry.nodes if one.parent is node), None)
                if child is not None and (
                    child.owed_wins <= _OWED_WINS_MAX or now_ns - child.served_ns >= _UNSERVED_NS
                ):
                    return child
            heappop(heap)
        return None
