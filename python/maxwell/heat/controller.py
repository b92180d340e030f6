"""The sans-I/O thermal controller: gossip, pricing, evacuation and migration.

`on_packet`, `on_timer` and `on_reading` add packets, timers and decisions to `out`, which the
caller must clear. They use no clock, socket or global random state, so the simulator,
`maxwell heat node` and real nodes run the same code. `HeatNode` routes each event to the parts
in `maxwell.heat.control`; `benches/heat_cost.py` measures its CPU cost.
"""

from __future__ import annotations

from math import isfinite
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.heat.control.alert_relay import AlertRelay
from maxwell.heat.control.capacity_offers import CapacityOffers
from maxwell.heat.control.evacuation import Evacuation
from maxwell.heat.control.gossip_rounds import GossipRounds
from maxwell.heat.control.host_state import HostState
from maxwell.heat.control.migration import Migration
from maxwell.heat.control.outbox import Outbox
from maxwell.heat.control.power_report_audit import PowerReportAudit
from maxwell.heat.control.target_selector import TargetSelector
from maxwell.heat.counters import HeatCounters
from maxwell.heat.events import Outputs, Reading, TimerKind
from maxwell.heat.gossip import GossipView
from maxwell.heat.gossip_entry import LN_PRICE_CLOSED
from maxwell.heat.overheat_alerts import DistressGossip
from maxwell.heat.peer_quarantine import Quarantine
from maxwell.heat.settings import HEAT_PERIOD_MS, HeatSettings
from maxwell.heat.signing import Verdict
from maxwell.heat.wire import (
    DEAL,
    HEADER_BYTES,
    RETIRED_KINDS,
    SIGNATURE_BYTES,
    SIGNED_KINDS,
    WITNESS,
    Header,
    Kind,
    ReservationMessage,
    parse_header,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from random import Random

    from maxwell.heat.signing import Signer, Verifier

HEAT: Final = int(Kind.HEAT)
"""The kind of about 90 % of packets, as a plain int for faster comparison."""


class Parts(NamedTuple):
    """The constructors of a node's parts. The simulator replaces some to compare policies."""

    host: Callable[..., HostState] = HostState
    audit: Callable[..., PowerReportAudit] = PowerReportAudit
    gossip: Callable[..., GossipRounds] = GossipRounds
    alerts: Callable[..., AlertRelay] = AlertRelay
    offers: Callable[..., CapacityOffers] = CapacityOffers
    targets: Callable[..., TargetSelector] = TargetSelector
    evacuation: Callable[..., Evacuation] = Evacuation


class HeatNode:
    """One node's thermal controller.

    Args:
        rng: source of randomness; behaviour is deterministic for a given seed.
        zone: the node's cooling or power feed zone.
        boot: persistent boot counter.
        near: up to 16 thermal neighbours, nearest first.
        seeds: nodes to contact before any peers are known.
        nodes: cluster size, used for retransmission counts.

    Attributes:
        host: the node's own processes, power, temperature and price, which callers use directly.
        plane: the latest thermal reports of some peers.
        rumours: the alerts about overheating nodes and zones that it relays.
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
    ) -> None:
        self.settings = settings = settings or HeatSettings()
        self.node = node = signer.node
        self.zone = zone
        self.boot = boot
        self.counters = counters = HeatCounters()
        self.on_unknown: Callable[[int, list[int]], None] | None = None
        """Callback that requests missing public keys, given the peer to ask and node IDs."""
        self.outlets: Callable[[int], float | None] | None = None
        """Reads a neighbour's power from its metered outlet. Only the simulator sets this."""
        self._verifier = verifier
        self._rng = rng

        self.plane = view = GossipView(node, zone, near, verifier, rng, counters)
        self.quarantine = quarantine = Quarantine()
        interval_ms = int(settings.distress_interval_s * 1_000)
        self.rumours = DistressGossip(node, verifier, rng, counters, interval_ms=interval_ms)
        self.rumours.nodes = nodes

        parts = self._parts()
        self._outbox = outbox = Outbox(signer, counters, boot=boot, nodes=nodes)
        self.host = host = parts.host(settings, counters, node, zone, nodes)
        self._audit = parts.audit(outbox, view, quarantine, counters, rng)
        self.gossip = parts.gossip(host, outbox, view, quarantine, rng, seeds)
        self.alerts = alerts = parts.alerts(host, outbox, view, self.gossip, self.rumours)
        self._offers = parts.offers(host, outbox, alerts, quarantine, counters, rng)
        self._targets = targets = parts.targets(host, view, alerts, quarantine, rng)
        self._migration = migration = Migration(host, outbox, targets, counters, rng)
        self._evacuation = parts.evacuation(host, outbox, alerts, targets, migration, quarantine)

        # Objects that callers use directly. Their owners never replace them.
        self.out = outbox.out
        self.packet, self.send_reservation = outbox.packet, outbox.send_reservation
        self.book = self._evacuation.book
        self.hosted, self.guard, self.admission = host.hosted, host.guard, host.admission
        self.estimate, self.law, self.machine = host.estimate, host.law, host.machine

    def _parts(self) -> Parts:
        return Parts()

    @property
    def nodes(self) -> int:
        """The cluster size, which the caller may raise as it discovers peers."""
        return self.host.nodes

    @nodes.setter
    def nodes(self, count: int) -> None:
        self.host.nodes = self._outbox.nodes = self.rumours.nodes = count

    # Events.

    def start(self, now_ms: int) -> Outputs:
        """Schedules the initial timers with random offsets."""
        phase = self._rng.random
        for kind, period_ms in (
            (TimerKind.HEAT, HEAT_PERIOD_MS),
            (TimerKind.REBID, int(self.settings.rebid_s * 1_000)),
        ):
            self._outbox.set_timer(now_ms + int(phase() * period_ms), kind)
        self._migration.schedule(now_ms, self.gossip.delay_s)
        return self.out

    def on_reading(self, now_ms: int, reading: Reading) -> None:
        """Updates the thermal estimate, energy price and node state from a sensor reading."""
        dt, h = self.host.measure(now_ms, reading)
        self.plane.expire(now_ms)
        self._evacuation.advance(now_ms, dt, h)
        self._evacuation.price_out(now_ms)

    def on_timer(self, now_ms: int, kind: TimerKind, argument: int = 0) -> None:
        if kind == TimerKind.HEAT:
            self.gossip.tick(now_ms)
            if self.outlets is not None:
                self._audit.check_outlets(now_ms, self.outlets)
            self._audit.spread()
        elif kind == TimerKind.DISTRESS:
            self.alerts.on_timer(now_ms)
        elif kind == TimerKind.DECIDE:
            self._migration.decide(now_ms)
            self._migration.schedule(now_ms, self.gossip.delay_s)
        elif kind == TimerKind.OFFER:
            self._offers.offer(now_ms, argument)
        else:
            self._migration.rebid(now_ms)
            self._outbox.set_timer(now_ms + int(self.settings.rebid_s * 1_000), TimerKind.REBID)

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
            self.alerts.receive(now_ms, data, header.entries, self._offers.consider)
        elif kind in SIGNED_KINDS:
            self._on_signed(now_ms, header, data)
        elif kind == Kind.PROOF:
            self.plane.receive_proof(data[HEADER_BYTES:])
        elif kind != Kind.SHARE and kind not in RETIRED_KINDS:  # Simulator policies use SHARE.
            counters.malformed += 1

    def _on_signed(self, now_ms: int, header: Header, data: bytes) -> None:
        """Verifies and dispatches OFFER, RESERVE, GRANT, REFUSE and WITNESS packets."""
        if not self.verify_signed(header, data):
            return
        if header.kind == Kind.WITNESS:
            self._audit.on_accusation(now_ms, header.sender, data)
            return
        deal = ReservationMessage._make(DEAL.unpack_from(data, HEADER_BYTES))
        if deal.other != self.node:
            self.counters.malformed += 1
        elif header.kind == Kind.OFFER:
            self._evacuation.on_offer(now_ms, header.sender, deal)
        elif header.kind == Kind.RESERVE:
            self._migration.on_reserve(now_ms, header.sender, deal)
        elif header.kind == Kind.GRANT:
            self._migration.on_grant(now_ms, header.sender, deal)
        elif header.kind == Kind.REFUSE:
            self._migration.on_refuse(now_ms, header.sender, deal)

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

    # Power and gauges.

    def set_feed_limit(self, now_ms: int, limit_w: float) -> None:
        """Limits the node's total power after a change in power feed capacity."""
        self._evacuation.set_feed_limit(now_ms, limit_w)

    def gauges(self, now_ms: int) -> Mapping[str, float]:
        """Returns the gauges shown by `maxwell heat` and exported to Prometheus."""
        price = self.host.posted_ln_price(now_ms)
        return {
            "temperature_celsius": self.estimate.t_c,
            "predicted_celsius": self.estimate.t_hat_c,
            "inlet_celsius": self.estimate.inlet_c,
            "power_watts": self.estimate.power_w,
            "headroom_watts": self.host.headroom_w,
            "load_watts": self.host.load_w(),
            "cap_watts": self.host.cap_w(),
            "ln_price": price if isfinite(price) else LN_PRICE_CLOSED / 1_000,
            "view_entries": float(len(self.plane.table)),
            "state": float(self.machine.state),
        }
