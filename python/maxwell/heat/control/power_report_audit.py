"""Quarantines peers whose reported power disagrees with the meter on their power outlet."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.control.host_state import HostStateLayer
from maxwell.heat.gossip import GossipView
from maxwell.heat.peer_quarantine import PowerReportChecker, Quarantine
from maxwell.heat.wire import WITNESS, Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.heat.control.packet_framing import HeatNodeParams

ACCUSATIONS_MAX: Final = 64
ACCUSATION_FAN_OUT: Final = 2
"""Number of peers that receive an accusation per second."""
ACCUSATION_BURST: Final = 32
"""Token bucket size for accusation packets.

The bucket refills at one packet per second (0.17 kB/s), which bounds the traffic regardless of how
many nodes make false accusations.
"""


class AccusationLayer(HostStateLayer):
    """Checks peers' power reports and gossips accusations against dishonest peers."""

    def __init__(self, setup: HeatNodeParams) -> None:
        super().__init__(setup)
        self.plane = GossipView(
            self.node, self.zone, setup.near, self._verifier, self._rng, self.counters
        )
        self.quarantine = Quarantine()
        self.witness = PowerReportChecker()
        self.outlets: Callable[[int], float | None] | None = None
        """Reads a neighbour's power from its metered outlet, if available."""
        self._accusations: list[bytes] = []
        self._accusation_tokens = ACCUSATION_BURST

    def _check_outlets(self, now_ms: int, outlets: Callable[[int], float | None]) -> None:
        """Accuses neighbours whose reported power disagrees with the meter on their outlet."""
        for node in self.plane.near:
            known = self.plane.table.get(node)
            outlet_w = None if known is None else outlets(node)
            if known is None or outlet_w is None or now_ms - known.birth_ms > 2_500:
                continue
            if self.witness.check(node, known.seq, known.entry.meter_w, outlet_w):
                excess = min(65_535, int(abs(outlet_w - known.entry.meter_w)))
                # First-hand evidence justifies quarantine. Peers that receive the accusation only
                # distrust the node's prices.
                self.counters.quarantined += self.quarantine.add(now_ms, node)
                self._queue_accusation(WITNESS.pack(node, excess))

    def _queue_accusation(self, payload: bytes) -> None:
        """Signs and queues an accusation that a peer misreported its power.

        Queued accusations are sent at a rate of one per second.
        """
        data = self.packet(Kind.WITNESS, payload, 1)
        self._relay_accusation(data + self._signer.sign(data))

    def _relay_accusation(self, data: bytes) -> None:
        if len(self._accusations) < ACCUSATIONS_MAX:
            self._accusations.append(data)

    def _spread_accusation(self) -> None:
        """Sends the next accusation with the accuser's signature, so relays cannot forge it."""
        self._accusation_tokens = min(self._accusation_tokens + 1, ACCUSATION_BURST)
        if not self._accusations or not self.plane.table:
            return
        data = self._accusations.pop(0)
        peers = list(self.plane.table)
        chosen = self._rng.sample(
            peers, min(ACCUSATION_FAN_OUT, self._accusation_tokens, len(peers))
        )
        self._accusation_tokens -= len(chosen)
        for to in chosen:
            self.counters.packets_out += 1
            self.counters.bytes_out += len(data)
            self.out.packets.append((to, data))

    def _accuse(self, now_ms: int, accuser: int, accused: int) -> None:
        if accused != self.node and self.quarantine.accuse(now_ms, accuser, accused):
            self.counters.doubted += 1
