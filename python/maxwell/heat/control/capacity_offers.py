"""Offers spare capacity to overheating peers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.events import TimerKind
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from random import Random

    from maxwell.heat.control.alert_relay import AlertRelay
    from maxwell.heat.control.host_state import HostState
    from maxwell.heat.control.outbox import Outbox
    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.overheat_alerts import Rumour
    from maxwell.heat.peer_quarantine import Quarantine


OFFER_DELAY_MS: Final = 400
OFFERS_DUE_MAX: Final = 64


class CapacityOffers:
    """Answers some overheating alerts with a discounted reservation."""

    def __init__(
        self,
        host: HostState,
        outbox: Outbox,
        alerts: AlertRelay,
        quarantine: Quarantine,
        counters: HeatCounters,
        rng: Random,
    ) -> None:
        self._host = host
        self._settings = host.settings
        self._outbox = outbox
        self._alerts = alerts
        self._quarantine = quarantine
        self._counters = counters
        self._rng = rng
        self._offers_due: set[int] = set()

    def consider(self, now_ms: int, rumour: Rumour) -> None:
        """Decides at random whether to schedule a capacity offer to an overheating peer.

        The probability is chosen so that about sixteen recipients of its distress message respond.
        """
        entry = rumour.entry
        if entry.wanted_w == 0 or entry.node in self._offers_due:
            return
        if self._host.admission.closed or self._alerts.zone_alarmed(now_ms):
            return
        nodes = self._host.nodes
        informed = nodes if rumour.alarm else min(nodes, self._settings.informed_max)
        if self._rng.random() >= self._settings.offers_wanted / max(1.0, informed - 1):
            return
        share = self._offer_delay(self._rng.random())
        delay_ms = int(OFFER_DELAY_MS * share + 50 * self._rng.random())
        if len(self._offers_due) < OFFERS_DUE_MAX:
            self._offers_due.add(entry.node)
            self._outbox.set_timer(now_ms + delay_ms, TimerKind.OFFER, entry.node)

    def _offer_delay(self, chance: float) -> float:
        """Returns the fraction of the maximum offer delay to wait; cool nodes answer first."""
        del chance  # Used by simulator policies.
        return min(max(self._host.ln_price + 0.5, 0.0), 2.0) / 2

    def offer(self, now_ms: int, node: int) -> None:
        """Reserves capacity for an overheating peer and sends the peer an offer."""
        self._offers_due.discard(node)
        settings = self._settings
        if self._host.admission.closed or self._quarantine.is_quarantined(now_ms, node):
            return
        watts = self._host.offerable_w()
        if watts < settings.suspend_load_w:
            return
        ttl_ms = int(settings.offer_ttl_s * 1_000)
        deal = self._host.admission.reserve(node, watts, now_ms + ttl_ms)
        if deal is None:
            return
        self._counters.offers_made += 1
        self._outbox.send_reservation(
            Kind.OFFER, node, 0, watts, self._ticket_ln_price(now_ms), deal
        )

    def _ticket_ln_price(self, now_ms: int) -> float:
        """Returns the discounted ln(price / cost) for processes that leave an overheating peer."""
        del now_ms  # Used by simulator policies.
        return self._host.ln_price - self._settings.offer_discount_ln
