"""Price-driven process migration and capacity reservation between nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.control.gossip_rounds import GossipLayer
from maxwell.heat.control.host_state import LOCKOUT_MS
from maxwell.heat.evacuation_planner import by_value
from maxwell.heat.events import Hosted, Move, Thaw, Timer, TimerKind
from maxwell.heat.gossip_entry import LN_PRICE_CLOSED, Entry, State
from maxwell.heat.price import price_impact_ln, redecide_s, relative_heat, target_ln_price
from maxwell.heat.wire import Kind, ReservationMessage

if TYPE_CHECKING:
    from maxwell.heat.control.packet_framing import HeatNodeParams
    from maxwell.heat.gossip import PeerEntry

RESERVE_TIMEOUT_MS: Final = 2_000
REBIDS_PER_TICK: Final = 4


class MigrationLayer(GossipLayer):
    """Migrates processes to cheaper nodes and handles peers' reservation requests."""

    def __init__(self, setup: HeatNodeParams) -> None:
        super().__init__(setup)
        self._alarms: dict[int, int] = {}
        """Expiry time in milliseconds of each zone's alarm."""

    # Outgoing migrations.

    def _next_decision(self, now_ms: int) -> None:
        """Schedules the next migration decision after an exponentially distributed delay.

        On average, there is one decision per unfrozen process every `redecide_s` seconds.
        """
        count = max(1, sum(not p.frozen for p in self.hosted.values()))
        mean_s = redecide_s(self.settings, self.load_w(), self.delay_s) / count
        wait_ms = int(self._rng.expovariate(1 / mean_s) * 1_000) + 1
        self.out.timers.append(Timer(now_ms + min(wait_ms, 120_000), TimerKind.DECIDE))

    def _decide(self, now_ms: int) -> None:
        """Considers migrating one eligible process to a cheaper node."""
        if self.machine.state not in (State.OK, State.WARM):
            return
        oldest_ms = now_ms - int(self.settings.residence_s * 1_000)
        free = [p for p in self.hosted.values() if not p.frozen and not p.moving and not p.pinned]
        ready = [p for p in free if p.asked_ms <= now_ms and p.since_ms <= oldest_ms]
        if not ready:
            return
        self._try_migration(now_ms, ready)

    def _try_migration(self, now_ms: int, ready: list[Hosted]) -> None:
        """Requests the best migration, with a probability proportional to its price saving."""
        found = self._best_move(now_ms, ready)
        if found is not None and self._rng.random() < found[0] / self.settings.softness_ln:
            self._request_reservation(now_ms, found[1], found[2].entry.node)

    def _gain(self, now_ms: int, process: Hosted, target: PeerEntry) -> float:
        """Returns how much cheaper `target` is than this node, as ln(local price / target price).

        A node counts as more expensive if it recently gave the process less work than was paid for.
        """
        gain = self.law.ln_price - self._price_at(now_ms, process, target)
        if process.avoid.get(self.node, 0) > now_ms:
            gain += self.settings.penalty_ln
        return gain

    def _best_move(
        self, now_ms: int, ready: list[Hosted]
    ) -> tuple[float, Hosted, PeerEntry] | None:
        """Returns (gain, process, target) for the best migration to one of two random peers.

        The gain is the price saving (`_gain`) minus a hysteresis margin, the cost of migrating and
        the price rise that the process would cause on the target. Candidates are ranked by gain
        times power.
        """
        min_w = min([p.watts for p in ready])
        candidates = self._sample_candidates(self._candidates(now_ms, min_w))
        settings, best_saving = self.settings, 0.0
        found: tuple[float, Hosted, PeerEntry] | None = None
        for target in candidates:
            for process in ready:
                watts = process.watts
                if target.entry.headroom_w < watts:
                    continue
                gain = self._gain(now_ms, process, target)
                gain -= settings.hysteresis_ln + settings.migration_j / (max(watts, 1.0) * 60)
                if gain <= 0:
                    continue
                gain -= self._price_impact(watts, target.entry)
                if gain * watts > best_saving:
                    best_saving = gain * watts
                    found = gain, process, target
        return found

    def _price_at(self, now_ms: int, process: Hosted, known: PeerEntry) -> float:
        ln_price = known.entry.ln_price
        if self.counters.doubted and self.quarantine.is_distrusted(now_ms, known.node):
            ln_price = max(ln_price, self._average_ln_price())
        penalty = process.avoid.get(known.node, 0) > now_ms
        return ln_price + (self.settings.penalty_ln if penalty else 0.0)

    def _price_impact(self, watts: float, entry: Entry) -> float:
        """Returns how much a process drawing `watts` would raise ln(price) on the target node.

        Without this term, moving a large process would make the source cheaper than the target, and
        load would migrate back. The target's thermal resistance is taken to be at least half of
        this node's, whatever the target reports.
        """
        settings = self.settings
        span_k = settings.trip_c - settings.reference_c
        resistance = max(entry.resistance / 10_000, self.estimate.resistance_k_per_w / 2)
        h = relative_heat(settings, entry.t_hat_cc / 100)
        return price_impact_ln(settings, h, resistance * watts / span_k)

    def _average_ln_price(self) -> float:
        """Returns ln(price / cost) for a node that is at the peers' mean temperature.

        If a peer suspected of false reports advertises a lower price, this value is used instead.
        """
        h_mean = self.h_mean or 0.0
        return target_ln_price(self.settings, h_mean, self.reference_heat(h_mean))

    def _candidates(self, now_ms: int, watts: float) -> list[PeerEntry]:
        """Returns peers with `watts` to spare, except those quarantined or in a failing zone."""
        alarms, quarantine = self._alarms, self.quarantine
        candidates = [
            k
            for k in self.plane.values()
            if k.entry.state <= State.WARM
            and k.entry.ln_price_milli != LN_PRICE_CLOSED
            and k.entry.headroom_w >= watts
        ]
        if alarms:
            candidates = [k for k in candidates if alarms.get(k.entry.zone, 0) <= now_ms]
        return [k for k in candidates if not quarantine.is_quarantined(now_ms, k.node)]

    def _sample_candidates(self, candidates: list[PeerEntry]) -> list[PeerEntry]:
        """Picks two random candidates. Choosing the better of two avoids a thundering herd."""
        return candidates if len(candidates) <= 2 else self._rng.sample(candidates, 2)

    def _can_afford(self, process: Hosted, ln_price: float) -> bool:
        """Returns whether the process is willing to pay the price."""
        return process.ln_value >= ln_price

    def _choose(self, now_ms: int, process: Hosted) -> PeerEntry | None:
        """Returns the cheaper of two random peers that have enough spare power for the process."""
        candidates = self._candidates(now_ms, process.watts)
        return (
            self._cheapest(now_ms, process, self._sample_candidates(candidates))
            if candidates
            else None
        )

    def _cheapest(self, now_ms: int, process: Hosted, candidates: list[PeerEntry]) -> PeerEntry:
        return min(candidates, key=lambda k: (self._price_at(now_ms, process, k), k.entry.node))

    def _request_best_target(self, now_ms: int, process: Hosted) -> None:
        """Requests capacity from the cheaper of two peers, regardless of the local price."""
        if process.pinned:
            return
        target = self._choose(now_ms, process)
        if target is not None and self._can_afford(
            process, self._price_at(now_ms, process, target)
        ):
            self._request_reservation(now_ms, process, target.entry.node)

    def _request_reservation(self, now_ms: int, process: Hosted, target: int) -> None:
        process.asked_ms = now_ms + RESERVE_TIMEOUT_MS
        self.counters.reserves += 1
        self._send_reservation_packet(
            Kind.RESERVE, target, process.process, process.watts, process.ln_value, 0
        )

    def _on_grant(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        process = self.hosted.get(deal.process)
        if process is None or process.moving or process.asked_ms < now_ms - RESERVE_TIMEOUT_MS:
            self._send_reservation_packet(Kind.REFUSE, sender, 0, deal.watts, 0.0, deal.deal)
            return
        process.moving = True
        process.asked_ms = 0
        forced = process.frozen or self.machine.state in (State.DISTRESS, State.DRAINING)
        self.out.decisions.append(Move(process.process, sender, deal.deal, forced=forced))

    def _on_refuse(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        if deal.process == 0:
            self.admission.release(sender, deal.deal, deal.watts)
            return
        process = self.hosted.get(deal.process)
        if process is not None and not process.moving:
            self.counters.refusals += 1
            process.asked_ms = now_ms + LOCKOUT_MS

    def _rebid(self, now_ms: int) -> None:
        """Tries to resume or migrate frozen processes, highest value first."""
        frozen = [
            p for p in self.hosted.values() if p.frozen and not p.moving and p.asked_ms <= now_ms
        ]
        if not frozen:
            return
        here = self.machine.state in (State.OK, State.WARM) and not self.guard.braking
        free_w = self._headroom_w - self.admission.reserved_w()
        for process in by_value(frozen)[:REBIDS_PER_TICK]:
            affordable = self._can_afford(process, self.law.ln_price + 0.1)
            if here and affordable and process.watts <= free_w:
                free_w -= process.watts
                process.frozen = False
                process.since_ms = now_ms
                process.unpaid_ms = 0
                self.out.decisions.append(Thaw(process.process))
            else:
                self._request_best_target(now_ms, process)

    # Incoming migrations.

    def _on_reserve(self, now_ms: int, sender: int, deal: ReservationMessage) -> None:
        free_w = self._headroom_w - self.admission.reserved_w()
        number = self._grant(now_ms, sender, deal.watts, free_w)
        kind = Kind.REFUSE if number is None else Kind.GRANT
        self._send_reservation_packet(
            kind, sender, deal.process, deal.watts, self.law.ln_price, number or 0
        )

    def _grant(self, now_ms: int, sender: int, watts: float, free_w: float) -> int | None:
        """Reserves power for a peer's process; returns the reservation ID, or None if refused.

        Simulated dishonest nodes override this.
        """
        if self.asleep:
            return None
        return self.admission.request(now_ms, sender, watts, free_w)
