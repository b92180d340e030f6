"""The sans-I/O thermal controller: gossip, pricing, evacuation and migration.

`step(now, input)` consumes a packet, timer or reading and returns packets, timers and decisions. It
uses no clock, socket or global random state, so the simulator, `maxwell heat node` and real nodes
run the same code. The logic is in `maxwell.heat.control`; `benches/heat_cost.py` measures its CPU
cost.
"""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING, Final

from maxwell.heat.control.evacuation import EvacuationLayer
from maxwell.heat.control.packet_framing import HeatNodeParams
from maxwell.heat.events import Outputs, Packet, Reading, Timer, TimerKind
from maxwell.heat.gossip_entry import LN_PRICE_CLOSED
from maxwell.heat.settings import HEAT_PERIOD_MS, HeatSettings
from maxwell.heat.wire import (
    DEAL,
    HEADER_BYTES,
    SIGNED_KINDS,
    WITNESS,
    Header,
    Kind,
    ReservationMessage,
    parse_header,
)

if TYPE_CHECKING:
    from collections.abc import Mapping
    from random import Random

    from maxwell.heat.membership import Membership
    from maxwell.heat.signing import Signer, Verifier

HEAT: Final = int(Kind.HEAT)
"""The kind of about 90 % of packets, as a plain int for faster comparison."""


class HeatNode(EvacuationLayer):
    """One node's thermal controller.

    Args:
        rng: source of randomness; behaviour is deterministic for a given seed.
        zone: the node's cooling or power feed zone.
        boot: persistent boot counter.
        near: up to 16 thermal neighbours, nearest first.
        seeds: nodes to contact before any peers are known.
        nodes: cluster size, used for retransmission counts.
        membership: the failure detector; defaults to SWIM.
    """

    def __init__(
        self,
        signer: Signer,
        verifier: Verifier,
        rng: Random,
        *,
        zone: int,
        boot: int,
        near: tuple[int, ...] = (),
        seeds: tuple[int, ...] = (),
        nodes: int = 1,
        settings: HeatSettings | None = None,
        membership: Membership | None = None,
    ) -> None:
        super().__init__(
            HeatNodeParams(
                signer, verifier, rng, zone=zone, boot=boot, near=near, seeds=seeds, nodes=nodes,
                settings=settings or HeatSettings(), membership=membership,
            )
        )  # fmt: skip

    def step(self, now_ms: int, event: Packet | Timer | Reading) -> Outputs:
        """Processes one event and returns the pending outputs, which the caller must clear."""
        if isinstance(event, Packet):
            self.on_packet(now_ms, event.data)
        elif isinstance(event, Timer):
            self.on_timer(now_ms, event.kind, event.argument)
        else:
            self.on_reading(now_ms, event)
        return self.out

    def start(self, now_ms: int) -> Outputs:
        """Schedules the initial timers with random offsets."""
        phase = self._rng.random
        for kind, period_ms in (
            (TimerKind.HEAT, HEAT_PERIOD_MS),
            (TimerKind.MEMBERSHIP, 2_000),
            (TimerKind.REBID, int(self.settings.rebid_s * 1_000)),
        ):
            self.out.timers.append(Timer(now_ms + int(phase() * period_ms), kind))
        self._next_decision(now_ms)
        return self.out

    def on_reading(self, now_ms: int, reading: Reading) -> None:
        """Updates the thermal estimate, energy price and node state from a sensor reading."""
        dt, h = self.measure(now_ms, reading)
        self.plane.expire(now_ms)
        self._update_state(now_ms, dt, h, self.load_w())
        self._price_out(now_ms)

    def on_timer(self, now_ms: int, kind: TimerKind, argument: int = 0) -> None:
        """Handles an expired timer."""
        if kind == TimerKind.HEAT:
            self._tick_heat(now_ms)
        elif kind == TimerKind.DISTRESS:
            self._distress_ticking = False
            self._tick_distress(now_ms)
        elif kind == TimerKind.MEMBERSHIP:
            self._tick_membership(now_ms)
        elif kind == TimerKind.DECIDE:
            self._decide(now_ms)
            self._next_decision(now_ms)
        elif kind == TimerKind.OFFER:
            self._offer(now_ms, argument)
        else:
            self._rebid(now_ms)
            self.out.timers.append(
                Timer(now_ms + int(self.settings.rebid_s * 1_000), TimerKind.REBID)
            )

    def on_packet(self, now_ms: int, data: bytes) -> None:
        """Handles a received packet. Never raises on malformed input."""
        counters = self.counters
        counters.packets_in += 1
        header = parse_header(data)
        if header is None:
            counters.malformed += 1
            return
        kind, sender, plane = header.kind, header.sender, self.plane
        if sender == self.node or plane.banned(sender):
            counters.banned += 1
        elif kind == HEAT:
            plane.receive(now_ms, data, header.entries)
            if plane.unknown:
                if self.on_unknown is not None:
                    self.on_unknown(sender, plane.unknown)
                plane.unknown.clear()
        elif kind == Kind.DISTRESS:
            for rumour in self.rumours.receive(now_ms, data, header.entries):
                self._on_rumour(now_ms, rumour)
            self._schedule_distress_tick(now_ms)
        elif Kind.PING <= kind <= Kind.ACK:
            responses = self.membership.receive(now_ms, kind, sender, data)
            if responses is None:
                counters.malformed += 1
            else:
                for to, response_kind, payload in responses:
                    self._send(to, Kind(response_kind), payload)
        elif kind in SIGNED_KINDS:
            self._on_signed(now_ms, header, data)
        elif kind == Kind.PROOF:
            self.plane.receive_proof(data[HEADER_BYTES:])
        elif kind != Kind.SHARE:  # Used by simulator policies.
            counters.malformed += 1

    def _on_signed(self, now_ms: int, header: Header, data: bytes) -> None:
        """Verifies and dispatches OFFER, RESERVE, GRANT, REFUSE and WITNESS packets."""
        if not self.verify_signed(header, data):
            return
        if header.kind == Kind.WITNESS:
            accused, _ = WITNESS.unpack_from(data, HEADER_BYTES)
            if self.quarantine.is_new_accusation(now_ms, header.sender, accused):
                self._accuse(now_ms, header.sender, accused)
                self._relay_accusation(data)
            return
        deal = ReservationMessage._make(DEAL.unpack_from(data, HEADER_BYTES))
        if deal.other != self.node:
            self.counters.malformed += 1
        elif header.kind == Kind.OFFER:
            self._on_offer(now_ms, header.sender, deal)
        elif header.kind == Kind.RESERVE:
            self._on_reserve(now_ms, header.sender, deal)
        elif header.kind == Kind.GRANT:
            self._on_grant(now_ms, header.sender, deal)
        elif header.kind == Kind.REFUSE:
            self._on_refuse(now_ms, header.sender, deal)

    def gauges(self, now_ms: int) -> Mapping[str, float]:
        """Returns the gauges shown by `maxwell heat` and exported to Prometheus."""
        price = self.posted_ln_price(now_ms)
        return {
            "temperature_celsius": self.estimate.t_c,
            "predicted_celsius": self.estimate.t_hat_c,
            "inlet_celsius": self.estimate.inlet_c,
            "power_watts": self.estimate.power_w,
            "headroom_watts": self._headroom_w,
            "load_watts": self.load_w(),
            "cap_watts": self.cap_w(),
            "ln_price": price if isfinite(price) else LN_PRICE_CLOSED / 1_000,
            "view_entries": float(len(self.plane.table)),
            "state": float(self.machine.state),
        }
