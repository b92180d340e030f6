"""Evacuates an overheating node: rejects new work, migrates processes, then suspends.

The node's states are:

- OK or WARM: healthy.
- DRAINING: its power feed is limited. It moves only the excess load, and freezes nothing.
- DISTRESS: it is overheating. It moves all processes, and freezes those that it cannot move in
  time.
- ASLEEP: it has no load left, and waits to cool.

An evacuating node alerts its peers, which reply with *offers* of spare watts. `book` holds those.
After each sensor reading, `advance` changes the state, `_place` matches processes to offers, and
`_freeze_some` freezes those that are left. A process's *value* is the highest price it will pay.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from maxwell.heat.evacuation_planner import (
    Offer,
    OfferBook,
    by_value,
    freeze_count,
    refill_evacuation_budget,
)
from maxwell.heat.events import Distress, Freeze, Move, Suspend, Wake
from maxwell.heat.gossip_entry import State
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from maxwell.heat.control.alert_relay import AlertRelay
    from maxwell.heat.control.host_state import HostState
    from maxwell.heat.control.migration import Migration
    from maxwell.heat.control.outbox import Outbox
    from maxwell.heat.control.target_selector import TargetSelector
    from maxwell.heat.events import Hosted
    from maxwell.heat.peer_quarantine import Quarantine
    from maxwell.heat.wire import ReservationMessage


class Evacuation:
    """Evacuates the node when its cooling or power feed cannot sustain the load.

    Small methods such as `_take_offer` exist so that the simulator's policies can override them.
    """

    def __init__(
        self,
        host: HostState,
        outbox: Outbox,
        alerts: AlertRelay,
        targets: TargetSelector,
        migration: Migration,
        quarantine: Quarantine,
    ) -> None:
        self._host = host
        self._settings = host.settings
        self._outbox = outbox
        self._alerts = alerts
        self._targets = targets
        self._migration = migration
        self._quarantine = quarantine
        self.book = OfferBook()
        self._evacuation_budget = 0.0
        """How many processes may move now. It refills over time, which paces the moves."""
        self._evacuation_size = 0  # The number of running processes when the evacuation began.

    # States.

    def set_feed_limit(self, now_ms: int, limit_w: float) -> None:
        """Limits the node's total power after a change in power feed capacity.

        The cap applies immediately, and load above it is evacuated.
        """
        self._host.limit_w = limit_w
        if self._host.excess_w() > 0:
            self._enter(now_ms, State.DRAINING, "feed")

    def advance(self, now_ms: int, dt_s: float, h: float) -> None:
        """Runs one step. `h` is the node's heat, from 0 at the reference to 1 at the trip point."""
        host = self._host
        if host.is_healthy:
            if reason := self._distress_reason():
                self._enter(now_ms, State.DISTRESS, reason)
            else:
                host.stay_healthy(now_ms, h)
        elif host.state == State.DRAINING:
            reason = host.distress_reason()
            if reason and reason != "feed":
                self._enter(now_ms, State.DISTRESS, reason)
            elif host.excess_w() <= 0:
                host.reopen(now_ms)
                self._release_offers()
            else:
                self._evacuate(now_ms, dt_s)
        elif host.state == State.DISTRESS:
            load_w = host.load_w()
            self._evacuate(now_ms, dt_s)
            self._maybe_suspend(now_ms, load_w)
        elif host.wake_if_cool(now_ms):
            self._outbox.decide(Wake())

    def _distress_reason(self) -> str:
        """Returns why a healthy node must start to evacuate, or an empty string."""
        return self._host.distress_reason()

    def _enter(self, now_ms: int, state: State, reason: str) -> None:
        """Enters the DISTRESS or DRAINING state, stops accepting processes and notifies peers."""
        self._host.close(now_ms, state, reason)
        self._evacuation_budget = 1.0
        self._evacuation_size = sum(not p.frozen for p in self._host.hosted.values())
        self._outbox.decide(Distress(reason, self._host.wanted_w()))
        self._alerts.broadcast_distress(now_ms)

    # Processes.

    def _evacuate(self, now_ms: int, dt_s: float) -> None:
        """Migrates processes, highest value first, and freezes those that no peer can take."""
        running = by_value(p for p in self._host.hosted.values() if not p.frozen and not p.moving)
        if not running:
            return
        placed = self._place(now_ms, dt_s, running)
        if self._host.state != State.DRAINING:
            left = [p for p in running if not p.moving]
            self._freeze_some(now_ms, dt_s, left, placed=placed)

    def _place(self, now_ms: int, dt_s: float, running: list[Hosted]) -> int:
        """Assigns processes to the capacity that peers offered; returns how many were assigned."""
        is_draining = self._host.state == State.DRAINING
        excess_w = self._host.excess_w() if is_draining else inf
        since_s = self._host.seconds_in_state(now_ms)
        placed = 0
        self.book.expire(now_ms)
        self._evacuation_budget = refill_evacuation_budget(
            self._evacuation_budget, self._evacuation_size, dt_s, self._settings
        )
        for process in reversed(running) if is_draining else running:
            if self._evacuation_budget < 1 or excess_w <= 0:
                break
            offer = self._take_offer(now_ms, process)
            if offer is None:
                if since_s > 2.0 and process.asked_ms <= now_ms:  # After 2 s, it asks a peer.
                    self._migration.request_best_target(now_ms, process)
                continue
            self._evacuation_budget -= 1
            placed += 1
            excess_w -= process.watts
            process.moving = True
            self._outbox.decide(Move(process.process, offer.node, offer.deal, forced=True))
        return placed

    def _take_offer(self, now_ms: int, process: Hosted) -> Offer | None:
        return None if process.pinned else self.book.take(process, priced=True, now_ms=now_ms)

    def _freeze_some(self, now_ms: int, dt_s: float, left: list[Hosted], *, placed: int) -> None:
        """Freezes enough of the remaining processes to limit overheating, lowest value first."""
        count = freeze_count(
            self._settings,
            in_distress_s=self._host.seconds_in_state(now_ms),
            time_to_trip_s=self._host.estimate.time_to_trip_s(),
            t_c=self._host.estimate.t_c,
            usable_offers=placed > 0,
            processes=len(left),
            dt_s=dt_s,
        )
        for process in left[len(left) - count :]:
            self._freeze(process, "distress")

    def _freeze(self, process: Hosted, why: str) -> None:
        process.frozen = True
        process.asked_ms = 0
        self._outbox.decide(Freeze(process.process, why))

    def _maybe_suspend(self, now_ms: int, load_w: float) -> None:
        """Suspends the host once it has no load, because idle power alone could overheat it."""
        if load_w >= self._settings.suspend_load_w:
            return
        if any(p.moving for p in self._host.hosted.values()):
            return
        self._host.suspend(now_ms)
        self._outbox.decide(Suspend())
        self._release_offers()

    def _release_offers(self) -> None:
        for offer in self.book.release():
            if offer.left_w >= 1:
                self._outbox.send_reservation(
                    Kind.REFUSE, offer.node, 0, offer.left_w, 0.0, offer.deal
                )

    def price_out(self, now_ms: int) -> None:
        """Freezes the lowest-value process that can no longer afford this node's energy price.

        A process qualifies once its maximum bid has been below the price for `unpaid_s` seconds.
        """
        if not self._host.is_healthy:
            return
        ln_price = self._host.ln_price
        worst: Hosted | None = None
        for process in self._host.hosted.values():
            if process.frozen or process.moving:
                continue
            if process.ln_value >= ln_price:
                process.unpaid_ms = 0
            elif process.unpaid_ms == 0:
                process.unpaid_ms = now_ms
            elif now_ms - process.unpaid_ms >= self._settings.unpaid_s * 1_000 and (
                worst is None or process.ln_value < worst.ln_value
            ):
                worst = process
        if worst is not None:
            self._freeze(worst, "price")

    def on_offer(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        if not self._host.is_evacuating or self._quarantine.is_quarantined(now_ms, sender):
            self._outbox.send_reservation(Kind.REFUSE, sender, 0, deal.watts, 0.0, deal.deal)
            return
        ttl_ms = int(self._settings.offer_ttl_s * 1_000) - 1_000
        ln_price = self._offered_ln_price(now_ms, sender, deal)
        self.book.add(Offer(sender, deal.deal, deal.watts, ln_price, now_ms + ttl_ms))

    def _offered_ln_price(self, now_ms: int, sender: int, deal: ReservationMessage) -> float:
        """Returns the energy price in a peer's capacity offer, as ln(price / cost)."""
        return self._targets.believed_ln_price(now_ms, sender, deal.ln_price_milli / 1_000)
