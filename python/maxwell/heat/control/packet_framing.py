"""Packet framing, sequencing and signing for a heat node."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from maxwell.heat.counters import HeatCounters
from maxwell.heat.events import Outputs
from maxwell.heat.signing import Verdict
from maxwell.heat.wire import (
    DEAL,
    HEADER,
    HEADER_BYTES,
    SIGNATURE_BYTES,
    SIGNED_KINDS,
    VERSION,
    WITNESS,
    Header,
    Kind,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from maxwell.heat.membership import Membership
    from maxwell.heat.settings import HeatSettings
    from maxwell.heat.signing import Signer, Verifier


class HeatNodeParams(NamedTuple):
    """Constructor arguments shared by the base classes of `HeatNode`, documented there."""

    signer: Signer
    verifier: Verifier
    rng: Random
    zone: int
    boot: int
    near: tuple[int, ...]
    seeds: tuple[int, ...]
    nodes: int
    settings: HeatSettings
    membership: Membership | None


class MessagingLayer:
    """Builds, signs and queues a node's outgoing packets."""

    def __init__(self, setup: HeatNodeParams) -> None:
        self.settings = setup.settings
        self.node = setup.signer.node
        self.boot = setup.boot
        self.nodes = setup.nodes
        self._signer = setup.signer
        self._verifier = setup.verifier
        self._rng = setup.rng
        self._packet_seq = 0
        self.counters = HeatCounters()
        self.on_unknown: Callable[[int, list[int]], None] | None = None
        """Callback that requests missing public keys, given the peer to ask and node IDs."""
        self.out = Outputs()

    def packet(self, kind: Kind, payload: bytes, count: int, *, flags: int = 0) -> bytes:
        """Prepends this node's packet header to a payload."""
        self._packet_seq = (self._packet_seq + 1) & 0xFFFFFFFF
        return (
            HEADER.pack(
                VERSION, kind, count, flags, self.node, self.boot, self._packet_seq, self.nodes
            )
            + payload
        )

    def _send(self, to: int, kind: Kind, payload: bytes, count: int = 1) -> None:
        data = self.packet(kind, payload, count)
        if kind in SIGNED_KINDS:
            data += self._signer.sign(data)
        counters = self.counters
        counters.packets_out += 1
        counters.bytes_out += len(data)
        self.out.packets.append((to, data))

    def _send_reservation_packet(
        self, kind: Kind, to: int, process: int, watts: float, ln_price: float, deal: int
    ) -> None:
        milli = max(-32_768, min(32_766, round(ln_price * 1_000)))
        self._send(to, kind, DEAL.pack(to, process, min(ceil(watts), 65_535), milli, deal))

    def send_signed(self, to: int, kind: Kind, payload: bytes) -> None:
        """Signs and queues a packet. `kind` must be in `SIGNED_KINDS`."""
        assert kind in SIGNED_KINDS, "packet kind is not in SIGNED_KINDS"
        self._send(to, kind, payload)

    def verify_signed(self, header: Header, data: bytes) -> bool:
        """Checks a signed packet's length and signature, and counts failures."""
        size = WITNESS.size if header.kind == Kind.WITNESS else DEAL.size
        if len(data) != HEADER_BYTES + size + SIGNATURE_BYTES:
            self.counters.malformed += 1
            return False
        body = data[:-SIGNATURE_BYTES]
        verdict = self._verifier.verify(header.sender, body, data[-SIGNATURE_BYTES:])
        if verdict == Verdict.GOOD:
            return True
        if verdict == Verdict.UNKNOWN:
            self.counters.unknown_key += 1
            if self.on_unknown is not None:
                self.on_unknown(header.sender, [header.sender])
        else:
            self.counters.forged += 1
        return False
