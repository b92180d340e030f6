"""Packet framing, sequencing and signing, and the queue of a heat node's outputs."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING

from maxwell.heat.events import Outputs, Timer, TimerKind
from maxwell.heat.wire import DEAL, HEADER, SIGNED_KINDS, VERSION, Kind

if TYPE_CHECKING:
    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.events import Decision
    from maxwell.heat.signing import Signer


class Outbox:
    """Collects a node's outgoing packets, timers and decisions in `out`."""

    def __init__(self, signer: Signer, counters: HeatCounters, *, boot: int, nodes: int) -> None:
        self.node = signer.node
        self.boot = boot
        self.nodes = nodes
        """The cluster size to put in packet headers."""
        self.out = Outputs()
        self._signer = signer
        self._counters = counters
        self._packet_seq = 0

    def set_timer(self, due_ms: int, kind: TimerKind, argument: int = 0) -> None:
        self.out.timers.append(Timer(due_ms, kind, argument))

    def decide(self, decision: Decision) -> None:
        self.out.decisions.append(decision)

    def packet(self, kind: Kind, payload: bytes, count: int, *, flags: int = 0) -> bytes:
        """Prepends this node's packet header to a payload."""
        self._packet_seq = (self._packet_seq + 1) & 0xFFFFFFFF
        return (
            HEADER.pack(
                VERSION, kind, count, flags, self.node, self.boot, self._packet_seq, self.nodes
            )
            + payload
        )

    def signed(self, data: bytes) -> bytes:
        """Appends this node's signature."""
        return data + self._signer.sign(data)

    def send(self, to: int, kind: Kind, payload: bytes, count: int = 1) -> None:
        """Queues a new packet, signed if its kind requires that."""
        data = self.packet(kind, payload, count)
        self.forward(to, self.signed(data) if kind in SIGNED_KINDS else data)

    def forward(self, to: int, data: bytes) -> None:
        """Queues a complete packet."""
        counters = self._counters
        counters.packets_out += 1
        counters.bytes_out += len(data)
        self.out.packets.append((to, data))

    def send_reservation(
        self, kind: Kind, to: int, process: int, watts: float, ln_price: float, deal: int
    ) -> None:
        """Queues a packet with a `DEAL` payload."""
        milli = max(-32_768, min(32_766, round(ln_price * 1_000)))
        self.send(to, kind, DEAL.pack(to, process, min(ceil(watts), 65_535), milli, deal))
