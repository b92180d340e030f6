"""Matches evacuating processes to capacity offers and decides how many to freeze.

Processes are placed in descending order of value. Each takes the cheapest offer that it can afford
and that has enough capacity. An offer's capacity is never exceeded.
"""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.heat.events import Hosted
    from maxwell.heat.settings import HeatSettings

OFFERS_MAX: Final = 64
FREEZE_DEADLINE_S: Final = 10.5
"""Deadline for freezing unplaced processes, so the host can suspend within twelve seconds."""


class Offer:
    """Capacity that a peer has reserved for this node's evacuation."""

    __slots__ = ("deal", "expires_ms", "left_w", "ln_price", "node", "offered_w")

    def __init__(
        self, node: int, deal: int, watts: float, ln_price: float, expires_ms: int
    ) -> None:
        self.node = node
        self.deal = deal
        self.left_w = watts
        self.offered_w = watts
        self.ln_price = ln_price
        self.expires_ms = expires_ms


class OfferBook:
    """The capacity offers that an overheating node has received from its peers."""

    __slots__ = ("offers",)

    def __init__(self) -> None:
        self.offers: list[Offer] = []

    def add(self, offer: Offer) -> bool:
        """Stores a capacity offer; returns False for a duplicate or if `OFFERS_MAX` is reached."""
        if len(self.offers) >= OFFERS_MAX:
            return False
        if any(o.node == offer.node and o.deal == offer.deal for o in self.offers):
            return False
        self.offers.append(offer)
        self.offers.sort(key=_price_key)  # stable: equal prices stay in order of arrival
        return True

    def expire(self, now_ms: int) -> None:
        if self.offers:
            self.offers = [offer for offer in self.offers if offer.expires_ms > now_ms]

    def take(self, process: Hosted, *, priced: bool, now_ms: int) -> Offer | None:
        """Assigns a process to the cheapest affordable offer that fits, if there is one."""
        for offer in self.offers:
            if offer.left_w < process.watts:
                continue
            if priced and process.ln_value < offer.ln_price:
                return None  # The remaining offers cost more.
            if process.avoid.get(offer.node, 0) > now_ms:
                continue
            offer.left_w -= process.watts
            assert offer.left_w >= 0, "assigned more power than the peer offered"
            return offer
        return None

    def release(self) -> list[Offer]:
        """Removes and returns all offers so that their reservations can be released."""
        released, self.offers = self.offers, []
        return released


def _price_key(offer: Offer) -> float:
    return offer.ln_price


def offered_w(settings: HeatSettings, free_w: float) -> int:
    """Returns how many watts of spare capacity a node offers to an overheating peer."""
    return int(min(settings.offer_headroom_ratio * free_w, settings.offer_w_max))


def refill_evacuation_budget(
    budget: float, processes: int, dt_s: float, settings: HeatSettings
) -> float:
    """Returns the number of processes allowed to migrate after `dt_s` more seconds.

    `processes` is the number of processes on the node when evacuation began. By default, `budget`
    grows by 25 % of that number each second.
    """
    return budget + settings.leave_per_s * dt_s * processes


def freeze_count(
    settings: HeatSettings, *, in_distress_s: float, time_to_trip_s: float, t_c: float,
    usable_offers: bool, processes: int, dt_s: float,
) -> int:  # fmt: skip
    """Returns the number of processes to freeze in this step.

    With default settings, freezing starts when the node has been overheating for four seconds, the
    temperature limit is near (6 s or 2.5 K away) and no peer's offer is usable. Within 1.5 K of the
    limit, freezing always starts. The rate is 30 % of the processes per second and rises as the
    limit approaches. After 10.5 s all remaining processes are frozen.
    """
    if processes == 0:
        return 0
    if in_distress_s >= FREEZE_DEADLINE_S:
        return processes
    near = (
        time_to_trip_s < settings.freeze_time_to_trip_s
        or t_c > settings.trip_c - settings.freeze_below_trip_k
    )
    if not near or (usable_offers and t_c < settings.trip_c - 1.5):
        return 0
    if in_distress_s < settings.freeze_after_s and t_c < settings.trip_c - 1.5:
        return 0
    rate = max(settings.freeze_per_s, 1.5 / max(time_to_trip_s, 1.0))
    return min(processes, ceil(rate * dt_s * processes))


def by_value(processes: Iterable[Hosted]) -> list[Hosted]:
    """Sorts processes by descending value, then by ID."""
    return sorted(processes, key=lambda p: (-p.ln_value, p.process))
