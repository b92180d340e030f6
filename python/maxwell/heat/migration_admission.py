"""Admission control for processes that migrate to a node.

A node admits load only if its learned thermal resistance predicts a steady-state temperature more
than 8 K below the thermal trip point. Price-driven (voluntary) migrations are also rate-limited by
a token bucket (5 % of the headroom per second, capped at 60 W, may go negative), so a stale low
price cannot cause a thundering herd. Offers to overheating peers reserve capacity but need no
tokens.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.numeric import Number, at_least, at_most

if TYPE_CHECKING:
    from maxwell.heat.settings import HeatSettings

MODEL_MARGIN_K: Final = 3.0
"""Safety margin for inlet heating by neighbours and for error in the thermal resistance."""
RESERVATIONS_MAX: Final = 64
RESERVE_TTL_MS: Final = 10_000


class Reservation:
    """Power capacity reserved for a peer, with an expiry time."""

    __slots__ = ("expires_ms", "left_w", "other")

    def __init__(self, other: int, left_w: float, expires_ms: int) -> None:
        self.other = other
        self.left_w = left_w
        self.expires_ms = expires_ms


class AdmissionControl:
    """Tracks a node's spare power (headroom), reservations and migration rate limit."""

    __slots__ = ("_at_ms", "_next_deal", "_settings", "_tokens_w", "closed", "deals", "ramp")

    def __init__(self, settings: HeatSettings) -> None:
        self._settings = settings
        self._at_ms = 0
        self._tokens_w = settings.token_w_max
        self._next_deal = 1
        self.deals: dict[int, Reservation] = {}
        self.closed = False
        self.ramp = 1.0
        """Fraction of the spare power available while recovering from overheating, 0 to 1."""

    def reserved_w(self) -> float:
        """Returns the power reserved for processes that have not arrived yet."""
        return sum(deal.left_w for deal in self.deals.values())

    def step(self, now_ms: int, headroom_w: float) -> None:
        """Refills the migration rate limiter and removes expired reservations.

        `headroom_w` is the extra power that the node can accept, including power already reserved.
        """
        dt = max(0.0, (now_ms - self._at_ms) / 1_000)
        self._at_ms = now_ms
        self._tokens_w = refilled_w(self._settings, self._tokens_w, headroom_w, dt)
        if self.deals:
            for reservation_id in [n for n, d in self.deals.items() if d.expires_ms <= now_ms]:
                del self.deals[reservation_id]

    def headroom_w(
        self, *, inlet_c: float, resistance_k_per_w: float, power_w: float, load_w: float
    ) -> float:
        """Returns the additional power the node can accept, ignoring reservations."""
        settings = self._settings
        full_w = settings.idle_w + settings.dynamic_w_max
        if settings.shared_w_max and inlet_c + resistance_k_per_w * full_w <= target_c(settings):
            return max(settings.shared_w_max - load_w, 0.0) * self.ramp
        headroom = power_headroom_w(
            settings,
            inlet_c=inlet_c,
            resistance_k_per_w=resistance_k_per_w,
            power_w=power_w,
            load_w=load_w,
        )
        return headroom * self.ramp

    def reserve(self, other: int, watts: float, expires_ms: int) -> int | None:
        """Creates a reservation and returns its ID, or None if the table is full."""
        if len(self.deals) >= RESERVATIONS_MAX:
            return None
        reservation_id = self._next_deal
        self._next_deal = self._next_deal % 0xFFFFFFFF + 1
        self.deals[reservation_id] = Reservation(other, watts, expires_ms)
        return reservation_id

    def request(self, now_ms: int, other: int, watts: float, free_w: float) -> int | None:
        """Reserves capacity for ten seconds for a price-driven migration from the node `other`.

        `free_w` is the headroom minus existing reservations. Returns the ID, or None if rejected.
        """
        if self.closed or self._tokens_w <= 0 or watts > free_w:
            return None
        reservation_id = self.reserve(other, watts, now_ms + RESERVE_TTL_MS)
        if reservation_id is not None:
            self._tokens_w -= watts
        return reservation_id

    def redeem(self, other: int, number: int, watts: float) -> bool:
        """Deducts an arriving process's power from a reservation; returns False if not covered."""
        deal = self.deals.get(number)
        if deal is None or deal.other != other or deal.left_w + 1.0 < watts:
            return False
        deal.left_w -= watts
        if deal.left_w < 1.0:
            del self.deals[number]
        return True

    def release(self, other: int, number: int, watts: float) -> None:
        """Releases `watts` of a reservation, keeping the rest for migrations in progress."""
        deal = self.deals.get(number)
        if deal is not None and deal.other == other:
            deal.left_w -= watts
            if deal.left_w < 1.0:
                del self.deals[number]


def target_c(settings: HeatSettings) -> float:
    """Returns the highest steady-state temperature that admission control allows."""
    return settings.trip_c - settings.absorber_margin_k - MODEL_MARGIN_K


def power_headroom_w(
    settings: HeatSettings, *, inlet_c: Number, resistance_k_per_w: Number, power_w: Number,
    load_w: Number,
) -> Number:  # fmt: skip
    """Returns the extra power that a node can draw within its temperature and power limits.

    Ignores reservations and the gradual ramp-up after overheating.
    """
    drawn_w = at_least(power_w, settings.idle_w + load_w)
    thermal_w = (target_c(settings) - inlet_c) / resistance_k_per_w - drawn_w
    return at_least(at_most(thermal_w, settings.dynamic_w_max - load_w), 0.0)


def refilled_w(settings: HeatSettings, tokens_w: Number, headroom_w: Number, dt_s: float) -> Number:
    """Returns the migration rate limiter's allowance in watts after `dt_s` more seconds."""
    refill_w = settings.token_refill_per_s * headroom_w * dt_s
    return at_most(tokens_w + refill_w, settings.token_w_max)
