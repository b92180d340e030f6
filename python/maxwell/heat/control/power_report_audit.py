"""Quarantines peers whose reported power disagrees with the meter on their power outlet."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.peer_quarantine import PowerReportChecker
from maxwell.heat.wire import HEADER_BYTES, WITNESS, Kind

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from maxwell.heat.control.outbox import Outbox
    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.gossip import GossipView
    from maxwell.heat.peer_quarantine import Quarantine

ACCUSATIONS_MAX: Final = 64
ACCUSATION_FAN_OUT: Final = 2
"""Number of peers that receive an accusation per second."""
ACCUSATION_BURST: Final = 32
"""Token bucket size for accusation packets.

The bucket refills at one packet per second (0.17 kB/s), which bounds the traffic regardless of how
many nodes make false accusations.
"""


class PowerReportAudit:
    """Checks peers' power reports, gossips accusations and records the verdicts in `quarantine`."""

    def __init__(
        self,
        outbox: Outbox,
        view: GossipView,
        quarantine: Quarantine,
        counters: HeatCounters,
        rng: Random,
    ) -> None:
        self._outbox = outbox
        self._view = view
        self._quarantine = quarantine
        self._counters = counters
        self._rng = rng
        self._checker = PowerReportChecker()
        self._accusations: list[bytes] = []
        self._accusation_tokens = ACCUSATION_BURST

    def check_outlets(self, now_ms: int, outlets: Callable[[int], float | None]) -> None:
        """Accuses neighbours whose reported power disagrees with the meter on their outlet."""
        for node in self._view.near:
            known = self._view.table.get(node)
            outlet_w = None if known is None else outlets(node)
            if known is None or outlet_w is None or now_ms - known.birth_ms > 2_500:
                continue
            if self._checker.check(node, known.seq, known.entry.meter_w, outlet_w):
                excess = min(65_535, int(abs(outlet_w - known.entry.meter_w)))
                # First-hand evidence justifies quarantine. Peers that receive the accusation only
                # distrust the node's prices.
                self._counters.quarantined += self._quarantine.add(now_ms, node)
                self.accuse(node, excess)

    def accuse(self, node: int, excess_w: int) -> None:
        """Signs and queues an accusation that a peer misreported its power."""
        data = self._outbox.packet(Kind.WITNESS, WITNESS.pack(node, excess_w), 1)
        self._queue(self._outbox.signed(data))

    def on_accusation(self, now_ms: int, accuser: int, data: bytes) -> None:
        """Records a verified WITNESS packet and queues it for relaying, unless it is a repeat."""
        accused, _ = WITNESS.unpack_from(data, HEADER_BYTES)
        if not self._quarantine.is_new_accusation(now_ms, accuser, accused):
            return
        if accused != self._outbox.node and self._quarantine.accuse(now_ms, accuser, accused):
            self._counters.doubted += 1
        self._queue(data)

    def _queue(self, data: bytes) -> None:
        if len(self._accusations) < ACCUSATIONS_MAX:
            self._accusations.append(data)

    def spread(self) -> None:
        """Sends the next accusation with the accuser's signature, so relays cannot forge it."""
        self._accusation_tokens = min(self._accusation_tokens + 1, ACCUSATION_BURST)
        if not self._accusations or not self._view.table:
            return
        data = self._accusations.pop(0)
        peers = list(self._view.table)
        chosen = self._rng.sample(
            peers, min(ACCUSATION_FAN_OUT, self._accusation_tokens, len(peers))
        )
        self._accusation_tokens -= len(chosen)
        for to in chosen:
            self._outbox.forward(to, data)
