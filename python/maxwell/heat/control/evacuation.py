"""Evacuates an overheating node: rejects new work, migrates processes, then suspends."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from maxwell.heat.control.peer_overheat_response import DistressResponseLayer
from maxwell.heat.evacuation_planner import (
    Offer,
    OfferBook,
    by_value,
    freeze_count,
    refill_evacuation_budget,
)
from maxwell.heat.events import Distress, Freeze, Hosted, Move, Suspend, Wake
from maxwell.heat.gossip_entry import State
from maxwell.heat.wire import Kind, ReservationMessage

if TYPE_CHECKING:
    from maxwell.heat.control.packet_framing import HeatNodeParams


class EvacuationLayer(DistressResponseLayer):
    """Evacuates the node when its cooling or power feed cannot sustain the load."""

    def __init__(self, setup: HeatNodeParams) -> None:
        super().__init__(setup)
        self.book = OfferBook()
        self._evacuation_budget = 0.0
        self._evacuation_size = 0

    # --- states -----------------------------------------------------------------------------

    def set_feed_limit(self, now_ms: int, limit_w: float) -> None:
        """Limits the node's total power after a change in power feed capacity.

        The cap applies immediately, and load above it is evacuated.
        """
        self.limit_w = limit_w
        if self._excess_w() > 0:
            self._enter(now_ms, State.DRAINING, "feed")

    def _update_state(self, now_ms: int, dt_s: float, h: float, load_w: float) -> None:
        """Advances the node through overheating, evacuation, suspension and recovery."""
        machine, estimate = self.machine, self.estimate
        state = machine.state
        if state in (State.OK, State.WARM):
            reason = self._distress_reason()
            if reason:
                self._enter(now_ms, State.DISTRESS, reason)
                return
            machine.state = State.WARM if h > self.settings.barrier_start else State.OK
            if self.admission.ramp < 1.0:
                self.admission.ramp = machine.ramp(now_ms)
        elif state == State.DRAINING:
            reason = machine.distress_reason(estimate)
            if reason and reason != "feed":
                self._enter(now_ms, State.DISTRESS, reason)
            elif self._excess_w() <= 0:
                machine.enter(now_ms, State.OK, "drained")
                self.admission.closed = False
                self._release_offers()
            else:
                self._evacuate(now_ms, dt_s)
        elif state == State.DISTRESS:
            self._evacuate(now_ms, dt_s)
            self._maybe_suspend(now_ms, load_w)
        elif machine.cooled(now_ms, estimate):
            machine.recover(now_ms)
            self.admission.closed = False
            self.admission.ramp = machine.ramp(now_ms)
            self.asleep = False
            self.guard.cap_w = self.settings.dynamic_w_max
            self.out.decisions.append(Wake())

    def _distress_reason(self) -> str:
        """Returns why the node must be evacuated, or an empty string if it is healthy."""
        return self.machine.distress_reason(self.estimate)

    def _enter(self, now_ms: int, state: State, reason: str) -> None:
        """Enters the DISTRESS or DRAINING state, stops accepting processes and notifies peers."""
        if reason == "fan":
            self.estimate.learn_fault()
        self.machine.enter(now_ms, state, reason)
        self.admission.closed = True
        self._evacuation_budget = 1.0
        self._evacuation_size = sum(not p.frozen for p in self.hosted.values())
        wanted_w = self.load_w() if state == State.DISTRESS else self._excess_w()
        self.out.decisions.append(Distress(reason, wanted_w))
        self._broadcast_distress(now_ms)

    def _broadcast_distress(self, now_ms: int) -> None:
        """Notifies peers that this node needs to shed load."""
        wire = self._own_entry(now_ms)
        if self.rumours.start(now_ms, wire, self.estimate.time_to_trip_s()):
            self._distressed[self.node] = now_ms
            self._maybe_alarm(now_ms)
            self._tick_distress(now_ms)

    # --- evacuation -------------------------------------------------------------------------

    def _evacuate(self, now_ms: int, dt_s: float) -> None:
        """Migrates processes, highest value first, and freezes those that no peer can take."""
        running = by_value(p for p in self.hosted.values() if not p.frozen and not p.moving)
        if not running:
            return
        placed = self._place(now_ms, dt_s, running)
        if self.machine.state != State.DRAINING:
            left = [p for p in running if not p.moving]
            self._freeze_some(now_ms, dt_s, left, placed=placed)

    def _place(self, now_ms: int, dt_s: float, running: list[Hosted]) -> int:
        """Assigns processes to the capacity that peers offered; returns how many were assigned."""
        partial = self.machine.state == State.DRAINING
        excess_w = self._excess_w() if partial else inf
        since_s = (now_ms - self.machine.entered_ms) / 1_000
        placed = 0
        self.book.expire(now_ms)
        self._evacuation_budget = refill_evacuation_budget(
            self._evacuation_budget, self._evacuation_size, dt_s, self.settings
        )
        for process in running if not partial else reversed(running):
            if self._evacuation_budget < 1 or excess_w <= 0:
                break
            offer = self._take_offer(now_ms, process)
            if offer is None:
                if since_s > 2.0 and process.asked_ms <= now_ms:
                    self._request_best_target(now_ms, process)
                continue
            self._evacuation_budget -= 1
            placed += 1
            excess_w -= process.watts
            process.moving = True
            self.out.decisions.append(Move(process.process, offer.node, offer.deal, forced=True))
        return placed

    def _take_offer(self, now_ms: int, process: Hosted) -> Offer | None:
        return None if process.pinned else self.book.take(process, priced=True, now_ms=now_ms)

    def _freeze_some(self, now_ms: int, dt_s: float, left: list[Hosted], *, placed: int) -> None:
        """Freezes enough of the remaining processes to limit overheating, lowest value first."""
        count = freeze_count(
            self.settings,
            in_distress_s=(now_ms - self.machine.entered_ms) / 1_000,
            time_to_trip_s=self.estimate.time_to_trip_s(),
            t_c=self.estimate.t_c,
            usable_offers=placed > 0,
            processes=len(left),
            dt_s=dt_s,
        )
        for process in left[len(left) - count :]:
            self._freeze(process, "distress")

    @property
    def is_near_trip(self) -> bool:
        """Whether the node is about to reach its temperature limit.

        If so, all processes must stop, even those that peers have offered to take.
        """
        settings, estimate = self.settings, self.estimate
        left_k = settings.trip_c - estimate.t_c
        soon = estimate.time_to_trip_s() < settings.freeze_time_to_trip_s
        return soon or left_k < settings.freeze_below_trip_k

    def _freeze(self, process: Hosted, why: str) -> None:
        process.frozen = True
        process.asked_ms = 0
        self.out.decisions.append(Freeze(process.process, why))

    def _maybe_suspend(self, now_ms: int, load_w: float) -> None:
        """Suspends the host once it has no load, because idle power alone could overheat it."""
        if load_w >= self.settings.suspend_load_w:
            return
        if any(p.moving for p in self.hosted.values()):
            return
        self.machine.enter(now_ms, State.ASLEEP, "empty")
        self.asleep = True
        self.out.decisions.append(Suspend())
        self._release_offers()

    def _release_offers(self) -> None:
        for offer in self.book.release():
            if offer.left_w >= 1:
                self._send_reservation_packet(
                    Kind.REFUSE, offer.node, 0, offer.left_w, 0.0, offer.deal
                )

    def _price_out(self, now_ms: int) -> None:
        """Freezes the lowest-value process that can no longer afford this node's energy price.

        A process qualifies once its maximum bid has been below the price for `unpaid_s` seconds.
        """
        if self.machine.state not in (State.OK, State.WARM):
            return
        ln_price = self.law.ln_price
        worst: Hosted | None = None
        for process in self.hosted.values():
            if process.frozen or process.moving:
                continue
            if process.ln_value >= ln_price:
                process.unpaid_ms = 0
            elif process.unpaid_ms == 0:
                process.unpaid_ms = now_ms
            elif now_ms - process.unpaid_ms >= self.settings.unpaid_s * 1_000 and (
                worst is None or process.ln_value < worst.ln_value
            ):
                worst = process
        if worst is not None:
            self._freeze(worst, "price")

    def _on_offer(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        evacuating = self.machine.state in (State.DISTRESS, State.DRAINING)
        if not evacuating or self.quarantine.is_quarantined(now_ms, sender):
            self._send_reservation_packet(Kind.REFUSE, sender, 0, deal.watts, 0.0, deal.deal)
            return
        ttl_ms = int(self.settings.offer_ttl_s * 1_000) - 1_000
        ln_price = self._offered_ln_price(now_ms, sender, deal)
        self.book.add(Offer(sender, deal.deal, deal.watts, ln_price, now_ms + ttl_ms))

    def _offered_ln_price(self, now_ms: int, sender: int, deal: ReservationMessage) -> float:
        """Returns the energy price in a peer's capacity offer, as ln(price / cost).

        If the peer is suspected of false reports, the result is at least the peers' average price.
        """
        ln_price = deal.ln_price_milli / 1_000
        if self.quarantine.is_distrusted(now_ms, sender):
            ln_price = max(ln_price, self._average_ln_price())
        return ln_price
