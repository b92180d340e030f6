"""`HeatNode` variants that implement alternative policies for comparison.

The production policy uses `HeatNode` unchanged.
"""

from __future__ import annotations

from functools import partial
from math import isfinite
from typing import TYPE_CHECKING, Final

from maxwell.heat.controller import HeatNode
from maxwell.heat.peer_quarantine import PushSum
from maxwell.heat.price import relative_heat
from maxwell.heat.wire import HEADER_BYTES, SHARE, Kind

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from maxwell.heat.evacuation_planner import Offer
    from maxwell.heat.events import Hosted
    from maxwell.heat.gossip import PeerEntry
    from maxwell.heat.overheat_alerts import Rumour
    from maxwell.heat.settings import HeatSettings
    from maxwell.heat.signing import Signer, Verifier
    from maxwell.heat.wire import ReservationMessage
    from maxwell.lab.heat.sim.policy import Policy

PRODUCTION_POLICIES: Final = frozenset({"ours", "ticketed"})


def node_factory(policy: Policy) -> Callable[..., HeatNode]:
    """Returns a node factory for `policy` that takes the arguments of `HeatNode`."""
    return HeatNode if policy.name in PRODUCTION_POLICIES else partial(PolicyNode, policy)


class PolicyNode(HeatNode):
    """A `HeatNode` whose features are switched on or off by a `Policy`."""

    def __init__(
        self, policy: Policy, signer: Signer, verifier: Verifier, rng: Random, *, zone: int,
        boot: int, near: tuple[int, ...] = (), seeds: tuple[int, ...] = (), nodes: int = 1,
        settings: HeatSettings | None = None,
    ) -> None:  # fmt: skip
        super().__init__(
            signer, verifier, rng, zone=zone, boot=boot, near=near, seeds=seeds, nodes=nodes,
            settings=settings,
        )  # fmt: skip
        self.policy = policy
        self.push_sum = PushSum()
        self._public_cut_until_ms = 0

    # Guard overrides: throttling, freezing and suspension.

    def cap_w(self) -> float:
        """Returns the power cap, or full power if the policy disables thermal throttling."""
        return super().cap_w() if self.policy.guard else self.settings.dynamic_w_max

    def _freeze_some(self, now_ms: int, dt_s: float, left: list[Hosted], *, placed: int) -> None:
        if self.policy.guard:
            super()._freeze_some(now_ms, dt_s, left, placed=placed)

    def _maybe_suspend(self, now_ms: int, load_w: float) -> None:
        if self.policy.guard:
            super()._maybe_suspend(now_ms, load_w)

    def _price_out(self, now_ms: int) -> None:
        if self.policy.priced and self.policy.guard:
            super()._price_out(now_ms)

    # Distress overrides: broadcasts and offers.

    def set_feed_limit(self, now_ms: int, limit_w: float) -> None:
        """Sets the power limit, and evacuates excess load only if the policy enables evacuation."""
        if self.policy.distress:
            super().set_feed_limit(now_ms, limit_w)
        else:
            self.limit_w = limit_w

    def _distress_reason(self) -> str:
        reason = super()._distress_reason()
        if self.policy.distress:
            return reason
        # Only local overheating protection remains.
        return reason if self.policy.guard and reason == "hot" else ""

    def _broadcast_distress(self, now_ms: int) -> None:
        if self.policy.distress:
            super()._broadcast_distress(now_ms)

    def _place(self, now_ms: int, dt_s: float, running: list[Hosted]) -> int:
        return super()._place(now_ms, dt_s, running) if self.policy.distress else 0

    def _maybe_offer(self, now_ms: int, rumour: Rumour) -> None:
        if self.policy.distress:
            super()._maybe_offer(now_ms, rumour)

    # Market overrides: no migration, or always to the cheapest node.

    def _decide(self, now_ms: int) -> None:
        if self.policy.market:
            super()._decide(now_ms)

    def _try_migration(self, now_ms: int, ready: list[Hosted]) -> None:
        if not self.policy.herd:
            super()._try_migration(now_ms, ready)
            return
        process = ready[int(self._rng.random() * len(ready))]
        target = self._choose(now_ms, process)
        if target is not None and self._gain(now_ms, process, target) > 0:
            self._request_reservation(now_ms, process, target.entry.node)

    def _request_best_target(self, now_ms: int, process: Hosted) -> None:
        if self.policy.market or self.policy.distress:
            super()._request_best_target(now_ms, process)

    def _candidates(self, now_ms: int, watts: float) -> list[PeerEntry]:
        return super()._candidates(now_ms, 0 if self.policy.herd else watts)

    def _sample_candidates(self, candidates: list[PeerEntry]) -> list[PeerEntry]:
        return candidates if self.policy.herd else super()._sample_candidates(candidates)

    # Pricing overrides: temperature source, mean and discount.

    def own_heat(self) -> float:
        """Returns the normalised temperature, current or predicted as the policy selects.

        Also updates the cluster mean if the policy uses push-sum gossip averaging.
        """
        h = super().own_heat()
        if not self.policy.predicted:
            h = relative_heat(self.settings, self.estimate.t_c)
        if self.policy.push_sum:
            self.push_sum.contribute(h)
            self.h_mean = self.push_sum.mean()
        return h

    def _can_afford(self, process: Hosted, ln_price: float) -> bool:
        return not self.policy.priced or super()._can_afford(process, ln_price)

    def _cheapest(self, now_ms: int, process: Hosted, candidates: list[PeerEntry]) -> PeerEntry:
        if not self.policy.priced:
            return candidates[0]
        return super()._cheapest(now_ms, process, candidates)

    def _take_offer(self, now_ms: int, process: Hosted) -> Offer | None:
        return self.book.take(process, priced=self.policy.priced, now_ms=now_ms)

    def _offered_ln_price(self, now_ms: int, sender: int, deal: ReservationMessage) -> float:
        return super()._offered_ln_price(now_ms, sender, deal) if self.policy.priced else 0.0

    def _offer_delay(self, chance: float) -> float:
        return super()._offer_delay(chance) if self.policy.priced else chance

    def _ticket_ln_price(self, now_ms: int) -> float:
        if self.policy.discount == "none":
            return self.law.ln_price
        if self.policy.discount == "public":
            self._public_cut_until_ms = now_ms + int(self.settings.offer_ttl_s * 1_000)
        return super()._ticket_ln_price(now_ms)

    def posted_ln_price(self, now_ms: int) -> float:
        """Returns the advertised ln(price / cost), including any discount offered to all peers."""
        cut = self.settings.offer_discount_ln if now_ms < self._public_cut_until_ms else 0.0
        return super().posted_ln_price(now_ms) - cut

    def _mean_heat(self, now_ms: int) -> None:
        if not self.policy.push_sum:
            super()._mean_heat(now_ms)
        elif self.plane.table:
            to = self._rng.choice(list(self.plane.table))
            self._send(to, Kind.SHARE, SHARE.pack(*self.push_sum.halve()))

    def on_packet(self, now_ms: int, data: bytes) -> None:
        """Handles push-sum (gossip averaging) packets in addition to the standard kinds."""
        super().on_packet(now_ms, data)
        if len(data) == HEADER_BYTES + SHARE.size and data[1] == Kind.SHARE:
            total, weight = SHARE.unpack_from(data, HEADER_BYTES)
            if isfinite(total) and isfinite(weight) and weight >= 0:
                self.push_sum.receive(total, weight)
