"""Detects false power reports and tracks quarantined and distrusted peers.

Neighbours check a node's reported power against its metered outlet (PDU). Inlet temperature is too
weak a signal: it found one of eight dishonest nodes among 40, and accused up to five honest ones.

First-hand evidence *quarantines* a peer for ten minutes: it receives no work and its offers are
rejected. Accusations cannot be verified, so they never cause quarantine. Three accusers within
three minutes make a peer *distrusted* for ten minutes, during which its price counts as at least
the average of the known peers. Any number of false accusers can do no more harm than that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.heat.gossip import PeerEntry

WITNESSES: Final = 3
WINDOW_MS: Final = 180_000
QUARANTINE_MS: Final = 600_000
ACCUSED_MAX: Final = 256
OUTLET_W: Final = 30.0
OUTLET_RATIO: Final = 0.2
OUTLET_CONFIRM: Final = 6
"""Consecutive power reports that must contradict the outlet meter before a node is accused."""
OUTLET_RECENT: Final = 8
"""Number of recent outlet readings (one per second) to compare a report against."""
OUTLET_PAUSE: Final = 120
"""Number of power reports to wait before accusing the same node again."""


class Quarantine:
    """Tracks peers that this node caught misreporting power, and peers that others accused."""

    __slots__ = ("_accusations", "_distrusted_ms", "_until_ms")

    def __init__(self) -> None:
        self._accusations: dict[int, dict[int, int]] = {}
        self._until_ms: dict[int, int] = {}
        self._distrusted_ms: dict[int, int] = {}

    def add(self, now_ms: int, node: int) -> bool:
        """Quarantines a peer that this node caught misreporting; False if already quarantined."""
        if self.is_quarantined(now_ms, node):
            return False
        _bounded(self._until_ms, node, now_ms + QUARANTINE_MS)
        return True

    def accuse(self, now_ms: int, accuser: int, accused: int) -> bool:
        """Records an accusation; returns True if the accused becomes distrusted."""
        if accuser == accused or self.is_distrusted(now_ms, accused):
            return False
        if accused not in self._accusations and len(self._accusations) >= ACCUSED_MAX:
            del self._accusations[next(iter(self._accusations))]
        accusers = self._accusations.setdefault(accused, {})
        accusers[accuser] = now_ms
        for node in [n for n, at in accusers.items() if now_ms - at > WINDOW_MS]:
            del accusers[node]
        while len(accusers) > 2 * WITNESSES:
            del accusers[next(iter(accusers))]
        if len(accusers) < WITNESSES:
            return False
        del self._accusations[accused]
        _bounded(self._distrusted_ms, accused, now_ms + QUARANTINE_MS)
        return True

    def is_new_accusation(self, now_ms: int, accuser: int, accused: int) -> bool:
        """Returns whether an accusation is new and the accused node is not yet distrusted."""
        if self.is_distrusted(now_ms, accused):
            return False
        at = self._accusations.get(accused, {}).get(accuser)
        return at is None or now_ms - at > WINDOW_MS

    def is_quarantined(self, now_ms: int, node: int) -> bool:
        return bool(self._until_ms) and self._until_ms.get(node, 0) > now_ms

    def without_quarantined(self, now_ms: int, peers: list[PeerEntry]) -> list[PeerEntry]:
        if not self._until_ms:
            return peers
        return [peer for peer in peers if not self.is_quarantined(now_ms, peer.node)]

    def is_distrusted(self, now_ms: int, node: int) -> bool:
        """Returns whether a node is distrusted because of peers' accusations."""
        return bool(self._distrusted_ms) and self._distrusted_ms.get(node, 0) > now_ms


def _bounded(table: dict[int, int], node: int, until_ms: int) -> None:
    if node not in table and len(table) >= ACCUSED_MAX:
        del table[next(iter(table))]
    table[node] = until_ms


class PowerReportChecker:
    """Compares neighbours' reported power with their metered outlets.

    Reports are filtered and up to 2.5 s old, so even an honest report lags behind a changing load.
    Each report is therefore compared with the range of recent outlet readings.
    """

    __slots__ = ("_recent", "_strikes")

    def __init__(self) -> None:
        self._strikes: dict[int, tuple[int, int]] = {}  # Mismatches in a row, and the last `seq`.
        self._recent: dict[int, list[float]] = {}

    def check(self, node: int, seq: int, claimed_w: float, outlet_w: float) -> bool:
        """Returns True once `OUTLET_CONFIRM` reports in a row have contradicted the outlet meter.

        Each report (`seq`) counts once. An accusation makes the count negative, to delay the next.
        """
        recent = self._recent.setdefault(node, [])
        recent.append(outlet_w)
        del recent[:-OUTLET_RECENT]
        low, high = min(recent), max(recent)
        limit = max(OUTLET_W, OUTLET_RATIO * outlet_w)
        if low - limit <= claimed_w <= high + limit:
            self._strikes.pop(node, None)
            return False
        strikes, last = self._strikes.get(node, (0, 0))
        if seq == last:
            return False
        strikes += 1
        self._strikes[node] = (-OUTLET_PAUSE if strikes >= OUTLET_CONFIRM else strikes, seq)
        return strikes >= OUTLET_CONFIRM


class PushSum:
    """Gossip averaging by push-sum (Kempe, Dobra, Gehrke 2003), used only for comparison.

    One dishonest node can shift the result arbitrarily, so pricing uses a trimmed mean of signed
    values instead.
    """

    __slots__ = ("_last", "sum", "weight")

    def __init__(self) -> None:
        self.sum = 0.0
        self.weight = 1.0
        self._last = 0.0

    def contribute(self, value: float) -> None:
        """Replaces this node's contribution to the running sum."""
        self.sum += value - self._last
        self._last = value

    def halve(self) -> tuple[float, float]:
        """Halves the sum and weight, and returns the half to send to a peer."""
        self.sum /= 2
        self.weight /= 2
        return self.sum, self.weight

    def receive(self, total: float, weight: float) -> None:
        """Adds a sum and weight received from a peer."""
        self.sum += total
        self.weight += weight

    def mean(self) -> float:
        """Returns this node's current estimate of the cluster-wide mean."""
        return self.sum / self.weight if self.weight > 1e-12 else self._last
