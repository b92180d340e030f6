"""Responds to overheating peers with capacity offers and zone alarms."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.control.migration import MigrationLayer
from maxwell.heat.evacuation_planner import offered_w
from maxwell.heat.events import Alarm, Timer, TimerKind
from maxwell.heat.gossip_entry import Entry, State
from maxwell.heat.overheat_alerts import DistressGossip, Rumour
from maxwell.heat.settings import DISTRESS_TICK_MS
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from maxwell.heat.control.packet_framing import HeatNodeParams

ALARM_TTL_MS: Final = 60_000
OFFER_DELAY_MS: Final = 400


class DistressResponseLayer(MigrationLayer):
    """Relays peers' overheating alerts and reserves capacity for their processes."""

    def __init__(self, setup: HeatNodeParams) -> None:
        super().__init__(setup)
        self.rumours = DistressGossip(
            self.node,
            self._verifier,
            self._rng,
            self.counters,
            interval_ms=int(self.settings.distress_interval_s * 1_000),
        )
        self.rumours.nodes = self.nodes
        self._offers_due: set[int] = set()
        self._offer_requests: dict[int, Entry] = {}
        self._distressed: dict[int, int] = {}
        self._distress_ticking = False

    # --- rumours ----------------------------------------------------------------------------

    def _tick_distress(self, now_ms: int) -> None:
        """Sends queued overheating alerts, repeating every 200 ms until none remain."""
        plane = self.rumours
        if not plane.busy:
            return
        peers = list(self.plane.table) or list(self._seeds)
        for to, payload, count in plane.tick(now_ms, peers):
            self._send(to, Kind.DISTRESS, payload, count)
        if plane.busy and not self._distress_ticking:
            self._distress_ticking = True
            self.out.timers.append(Timer(now_ms + DISTRESS_TICK_MS, TimerKind.DISTRESS))

    def _schedule_distress_tick(self, now_ms: int) -> None:
        if self.rumours.busy and not self._distress_ticking:
            self._distress_ticking = True
            self.out.timers.append(Timer(now_ms + DISTRESS_TICK_MS, TimerKind.DISTRESS))

    def _on_rumour(self, now_ms: int, rumour: Rumour) -> None:
        """Handles a new alert about an overheating peer or a failing cooling or power zone."""
        entry = rumour.entry
        if rumour.alarm:
            self._alarm(now_ms, entry.zone, own=False)
        else:
            known = self.plane.table.get(entry.node)
            if known is not None and (entry.boot, entry.seq) > (known.boot, known.seq):
                self.plane.upsert(rumour.birth_ms, rumour.wire, entry, known)
            if entry.zone == self.zone:
                self._distressed[entry.node] = now_ms
                self._maybe_alarm(now_ms)
        self._maybe_offer(now_ms, rumour)

    def _maybe_offer(self, now_ms: int, rumour: Rumour) -> None:
        """Decides at random whether to schedule a capacity offer to an overheating peer.

        The probability is chosen so that about sixteen recipients of its distress message respond.
        """
        entry = rumour.entry
        if entry.wanted_w == 0 or entry.node in self._offers_due:
            return
        if self.admission.closed or self._alarms.get(self.zone, 0) > now_ms:
            return
        informed = self.nodes if rumour.alarm else min(self.nodes, self.settings.informed_max)
        if self._rng.random() >= self.settings.offers_wanted / max(1.0, informed - 1):
            return
        share = self._offer_delay(self._rng.random())
        delay_ms = int(OFFER_DELAY_MS * share + 50 * self._rng.random())
        if len(self._offer_requests) < 64:
            self._offer_requests[entry.node] = entry
            self._offers_due.add(entry.node)
            self.out.timers.append(Timer(now_ms + delay_ms, TimerKind.OFFER, entry.node))

    def _offer_delay(self, chance: float) -> float:
        """Returns the fraction of the maximum offer delay to wait; cool nodes answer first."""
        del chance  # Used by simulator policies.
        return min(max(self.law.ln_price + 0.5, 0.0), 2.0) / 2

    # --- alarms -----------------------------------------------------------------------------

    def _maybe_alarm(self, now_ms: int) -> None:
        """Raises a zone alarm if this node and two others in its cooling or power zone evacuate."""
        if self.machine.state not in (State.DISTRESS, State.DRAINING):
            return
        for node in [n for n, at in self._distressed.items() if now_ms - at > ALARM_TTL_MS]:
            del self._distressed[node]
        members = len(self._distressed)
        if members >= self.settings.alarm_members and self._alarms.get(self.zone, 0) <= now_ms:
            self.raise_alarm(now_ms)

    def zone_alarmed(self, now_ms: int) -> bool:
        """Returns whether an alarm is active for this node's zone."""
        return self._alarms.get(self.zone, 0) > now_ms

    def raise_alarm(self, now_ms: int) -> None:
        """Broadcasts to the cluster that this node's zone is failing."""
        if self.rumours.start(now_ms, self._own_entry(now_ms, State.ALARM), 0.0):
            self._alarm(now_ms, self.zone, own=True)
            self._tick_distress(now_ms)

    def _alarm(self, now_ms: int, zone: int, *, own: bool) -> None:
        if len(self._alarms) >= 64:
            del self._alarms[next(iter(self._alarms))]
        self._alarms[zone] = now_ms + ALARM_TTL_MS
        self.out.decisions.append(Alarm(zone, own))

    # --- offers -----------------------------------------------------------------------------

    def _offer(self, now_ms: int, node: int) -> None:
        """Reserves capacity for an overheating peer and sends the peer an offer."""
        self._offers_due.discard(node)
        self._offer_requests.pop(node, None)
        settings = self.settings
        if self.admission.closed or self.quarantine.is_quarantined(now_ms, node):
            return
        watts = self._offerable_w()
        if watts < settings.suspend_load_w:
            return
        ttl_ms = int(settings.offer_ttl_s * 1_000)
        deal = self.admission.reserve(node, watts, now_ms + ttl_ms)
        if deal is None:
            return
        self.counters.offers_made += 1
        self._send_reservation_packet(
            Kind.OFFER, node, 0, watts, self._ticket_ln_price(now_ms), deal
        )

    def _ticket_ln_price(self, now_ms: int) -> float:
        """Returns the discounted ln(price / cost) for processes that leave an overheating peer."""
        del now_ms  # Used by simulator policies.
        return self.law.ln_price - self.settings.offer_discount_ln

    def _offerable_w(self) -> float:
        """Returns the spare power to offer to an overheating peer.

        Simulated dishonest nodes override this.
        """
        return offered_w(self.settings, self._headroom_w - self.admission.reserved_w())
