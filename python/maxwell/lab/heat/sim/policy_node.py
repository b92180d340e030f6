"""Variants of the controller's parts that implement alternative policies for comparison.

The production policy uses `HeatNode` unchanged. Each variant takes the policy, followed by the
arguments of the part that it replaces. `HeatNode.__init__` builds them from `PolicyNode._parts`.

An override generally defers to its base class in `maxwell.heat.control`, which calls it, unless a
field of `Policy` changes that feature. One field can affect several parts: `guard=False` makes
`PolicyHost` allow full power, and stops `PolicyEvacuation` from freezing and suspending.
"""

from __future__ import annotations

from functools import partial
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

from maxwell.heat.control.alert_relay import AlertRelay
from maxwell.heat.control.capacity_offers import CapacityOffers
from maxwell.heat.control.evacuation import Evacuation
from maxwell.heat.control.gossip_rounds import GossipRounds
from maxwell.heat.control.host_state import HostState
from maxwell.heat.control.target_selector import TargetSelector
from maxwell.heat.controller import HeatNode, Parts
from maxwell.heat.peer_quarantine import PushSum
from maxwell.heat.price import relative_heat
from maxwell.heat.wire import HEADER_BYTES, SHARE, Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.heat.evacuation_planner import Offer
    from maxwell.heat.events import Hosted
    from maxwell.heat.gossip import PeerEntry
    from maxwell.heat.overheat_alerts import Rumour
    from maxwell.heat.wire import ReservationMessage
    from maxwell.lab.heat.sim.policy import Policy

PRODUCTION_POLICIES: Final = frozenset({"ours", "ticketed"})


def node_factory(policy: Policy) -> Callable[..., HeatNode]:
    """Returns a node factory for `policy` that takes the arguments of `HeatNode`."""
    return HeatNode if policy.name in PRODUCTION_POLICIES else partial(PolicyNode, policy)


class PolicyNode(HeatNode):
    """A `HeatNode` whose features are switched on or off by a `Policy`."""

    def __init__(self, policy: Policy, *args: Any, **options: Any) -> None:  # noqa: ANN401
        self._policy = policy
        self._push_sum = PushSum()
        super().__init__(*args, **options)

    def _parts(self) -> Parts:
        policy = self._policy
        return Parts(
            host=partial(PolicyHost, policy, self._push_sum),
            gossip=partial(PushSumRounds, self._push_sum) if policy.push_sum else GossipRounds,
            alerts=AlertRelay if policy.distress else SilentRelay,
            offers=partial(PolicyOffers, policy),
            targets=partial(PolicyTargets, policy),
            evacuation=partial(PolicyEvacuation, policy),
        )

    def on_packet(self, now_ms: int, data: bytes) -> None:
        """Handles push-sum (gossip averaging) packets in addition to the standard kinds."""
        super().on_packet(now_ms, data)
        if len(data) == HEADER_BYTES + SHARE.size and data[1] == Kind.SHARE:
            total, weight = SHARE.unpack_from(data, HEADER_BYTES)
            if isfinite(total) and isfinite(weight) and weight >= 0:
                self._push_sum.receive(total, weight)


class PolicyHost(HostState):
    """Varies throttling, the temperature that sets the price, and the advertised price."""

    def __init__(self, policy: Policy, push_sum: PushSum, *args: Any) -> None:  # noqa: ANN401
        super().__init__(*args)
        self._policy = policy
        self._push_sum = push_sum
        self._public_cut_until_ms = 0

    def cap_w(self) -> float:
        """Returns the power cap, or full power if the policy disables thermal throttling."""
        return super().cap_w() if self._policy.guard else self.settings.dynamic_w_max

    def own_heat(self) -> float:
        """Returns the normalised temperature, current or predicted as the policy selects.

        Also updates the cluster mean if the policy uses push-sum gossip averaging.
        """
        h = super().own_heat()
        if not self._policy.predicted:
            h = relative_heat(self.settings, self.estimate.t_c)
        if self._policy.push_sum:
            self._push_sum.contribute(h)
            self.h_mean = self._push_sum.mean()
        return h

    def cut_public_price(self, now_ms: int) -> None:
        """Advertises the evacuation discount to all peers for the lifetime of an offer."""
        self._public_cut_until_ms = now_ms + int(self.settings.offer_ttl_s * 1_000)

    def posted_ln_price(self, now_ms: int) -> float:
        """Returns the advertised ln(price / cost), including any discount offered to all peers."""
        cut = self.settings.offer_discount_ln if now_ms < self._public_cut_until_ms else 0.0
        return super().posted_ln_price(now_ms) - cut


class PushSumRounds(GossipRounds):
    """Finds the mean heat by push-sum: each round sends half of a sum and its weight to a peer."""

    def __init__(self, push_sum: PushSum, *args: Any) -> None:  # noqa: ANN401
        super().__init__(*args)
        self._push_sum = push_sum

    def _mean_heat(self, now_ms: int) -> None:
        del now_ms
        if self._view.table:
            to = self._rng.choice(list(self._view.table))
            self._outbox.send(to, Kind.SHARE, SHARE.pack(*self._push_sum.halve()))


class SilentRelay(AlertRelay):
    """Never announces this node's distress."""

    def broadcast_distress(self, now_ms: int) -> None:
        """Sends nothing."""


class PolicyOffers(CapacityOffers):
    """Varies whether, when and at what price capacity is offered."""

    def __init__(self, policy: Policy, host: PolicyHost, *args: Any) -> None:  # noqa: ANN401
        super().__init__(host, *args)
        self._policy = policy
        self._cut_public_price = host.cut_public_price

    def consider(self, now_ms: int, rumour: Rumour) -> None:
        if self._policy.distress:
            super().consider(now_ms, rumour)

    def _offer_delay(self, chance: float) -> float:
        return super()._offer_delay(chance) if self._policy.priced else chance

    def _ticket_ln_price(self, now_ms: int) -> float:
        if self._policy.discount == "none":
            return self._host.ln_price
        if self._policy.discount == "public":
            self._cut_public_price(now_ms)
        return super()._ticket_ln_price(now_ms)


class PolicyTargets(TargetSelector):
    """Selects no target, always the cheapest, or one regardless of price."""

    def __init__(self, policy: Policy, *args: Any) -> None:  # noqa: ANN401
        super().__init__(*args)
        self._policy = policy

    def voluntary_move(self, now_ms: int, ready: list[Hosted]) -> tuple[Hosted, int] | None:
        if not self._policy.market:
            return None
        if not self._policy.herd:
            return super().voluntary_move(now_ms, ready)
        process = ready[int(self._rng.random() * len(ready))]
        target = self._choose(now_ms, process)
        if target is not None and self._gain(now_ms, process, target) > 0:
            return process, target.node
        return None

    def forced_target(self, now_ms: int, process: Hosted) -> int | None:
        may_move = self._policy.market or self._policy.distress
        return super().forced_target(now_ms, process) if may_move else None

    def can_afford(self, process: Hosted, ln_price: float) -> bool:
        return not self._policy.priced or super().can_afford(process, ln_price)

    def _candidates(self, now_ms: int, watts: float) -> list[PeerEntry]:
        return super()._candidates(now_ms, 0 if self._policy.herd else watts)

    def _sample_candidates(self, candidates: list[PeerEntry]) -> list[PeerEntry]:
        return candidates if self._policy.herd else super()._sample_candidates(candidates)

    def _cheapest(self, now_ms: int, process: Hosted, candidates: list[PeerEntry]) -> PeerEntry:
        if not self._policy.priced:
            return candidates[0]
        return super()._cheapest(now_ms, process, candidates)


class PolicyEvacuation(Evacuation):
    """Disables evacuation, freezing and suspension, or the prices of offers."""

    def __init__(self, policy: Policy, *args: Any) -> None:  # noqa: ANN401
        super().__init__(*args)
        self._policy = policy

    def set_feed_limit(self, now_ms: int, limit_w: float) -> None:
        """Sets the power limit, and evacuates excess load only if the policy enables evacuation."""
        if self._policy.distress:
            super().set_feed_limit(now_ms, limit_w)
        else:
            self._host.limit_w = limit_w

    def price_out(self, now_ms: int) -> None:
        if self._policy.priced and self._policy.guard:
            super().price_out(now_ms)

    def _distress_reason(self) -> str:
        reason = super()._distress_reason()
        if self._policy.distress:
            return reason
        # Only local overheating protection remains.
        return reason if self._policy.guard and reason == "hot" else ""

    def _place(self, now_ms: int, dt_s: float, running: list[Hosted]) -> int:
        return super()._place(now_ms, dt_s, running) if self._policy.distress else 0

    def _freeze_some(self, now_ms: int, dt_s: float, left: list[Hosted], *, placed: int) -> None:
        if self._policy.guard:
            super()._freeze_some(now_ms, dt_s, left, placed=placed)

    def _maybe_suspend(self, now_ms: int, load_w: float) -> None:
        if self._policy.guard:
            super()._maybe_suspend(now_ms, load_w)

    def _take_offer(self, now_ms: int, process: Hosted) -> Offer | None:
        return self.book.take(process, priced=self._policy.priced, now_ms=now_ms)

    def _offered_ln_price(self, now_ms: int, sender: int, deal: ReservationMessage) -> float:
        return super()._offered_ln_price(now_ms, sender, deal) if self._policy.priced else 0.0
