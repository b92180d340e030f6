"""Compares the peers' prices to choose where a process should migrate."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.heat.gossip_entry import LN_PRICE_CLOSED, State
from maxwell.heat.price import price_impact_ln, relative_heat

if TYPE_CHECKING:
    from random import Random

    from maxwell.heat.control.alert_relay import AlertRelay
    from maxwell.heat.control.host_state import HostState
    from maxwell.heat.events import Hosted
    from maxwell.heat.gossip import GossipView, PeerEntry
    from maxwell.heat.gossip_entry import Entry
    from maxwell.heat.peer_quarantine import Quarantine


class TargetSelector:
    """Selects the peer to which a process should migrate."""

    def __init__(
        self,
        host: HostState,
        view: GossipView,
        alerts: AlertRelay,
        quarantine: Quarantine,
        rng: Random,
    ) -> None:
        self._host = host
        self._settings = host.settings
        self._view = view
        self._alerts = alerts
        self._quarantine = quarantine
        self._rng = rng

    def voluntary_move(self, now_ms: int, ready: list[Hosted]) -> tuple[Hosted, int] | None:
        """Returns the best (process, target), with a probability proportional to its saving."""
        if (found := self._best_move(now_ms, ready)) is None:
            return None
        gain, process, target = found
        is_drawn = self._rng.random() < gain / self._settings.softness_ln
        return (process, target.node) if is_drawn else None

    def forced_target(self, now_ms: int, process: Hosted) -> int | None:
        """Returns the cheaper of two peers if it is affordable, regardless of the local price."""
        target = self._choose(now_ms, process)
        if target is not None and self.can_afford(process, self._price_at(now_ms, process, target)):
            return target.node
        return None

    def can_afford(self, process: Hosted, ln_price: float) -> bool:
        return process.ln_value >= ln_price

    def believed_ln_price(self, now_ms: int, peer: int, claimed: float) -> float:
        """Returns a peer's claimed ln(price / cost), raised to the average if it is distrusted."""
        if self._quarantine.is_distrusted(now_ms, peer):
            return max(claimed, self._host.average_ln_price())
        return claimed

    def _gain(self, now_ms: int, process: Hosted, target: PeerEntry) -> float:
        """Returns how much cheaper `target` is than this node, as ln(local price / target price).

        A node counts as more expensive if it recently gave the process less work than was paid for.
        """
        gain = self._host.ln_price - self._price_at(now_ms, process, target)
        if process.avoid.get(self._host.node, 0) > now_ms:
            gain += self._settings.penalty_ln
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
        settings, best_saving = self._settings, 0.0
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
        ln_price = self.believed_ln_price(now_ms, known.node, known.entry.ln_price)
        penalty = process.avoid.get(known.node, 0) > now_ms
        return ln_price + (self._settings.penalty_ln if penalty else 0.0)

    def _price_impact(self, watts: float, entry: Entry) -> float:
        """Returns how much a process drawing `watts` would raise ln(price) on the target node.

        Without this term, moving a large process would make the source cheaper than the target, and
        load would migrate back. The target's thermal resistance is taken to be at least half of
        this node's, whatever the target reports.
        """
        settings = self._settings
        span_k = settings.trip_c - settings.reference_c
        resistance = max(entry.resistance / 10_000, self._host.estimate.resistance_k_per_w / 2)
        h = relative_heat(settings, entry.t_hat_cc / 100)
        return price_impact_ln(settings, h, resistance * watts / span_k)

    def _candidates(self, now_ms: int, watts: float) -> list[PeerEntry]:
        """Returns peers with `watts` to spare, except those quarantined or in a failing zone."""
        candidates = [
            k
            for k in self._view.values()
            if k.entry.state <= State.WARM
            and k.entry.ln_price_milli != LN_PRICE_CLOSED
            and k.entry.headroom_w >= watts
        ]
        if alarmed := self._alerts.alarmed_zones(now_ms):
            candidates = [k for k in candidates if k.entry.zone not in alarmed]
        return self._quarantine.without_quarantined(now_ms, candidates)

    def _sample_candidates(self, candidates: list[PeerEntry]) -> list[PeerEntry]:
        """Picks two random candidates. Choosing the better of two avoids a thundering herd."""
        return candidates if len(candidates) <= 2 else self._rng.sample(candidates, 2)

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
