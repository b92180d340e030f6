"""Divides a budget among concurrent calls that state no output maximum.

Such a call could cost the model's whole maximum. Reserving that much would run them one at a time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from maxwell.records.energy_cost_pair import Amount

if TYPE_CHECKING:
    from maxwell.gateway.billing_ipc import Reserve

Funds = tuple[int | None, int | None]
"""Energy and dollars; None is unlimited."""

_ROUNDS_REMEMBERED: Final = 3
_SMALLEST_SHARE_DIVISOR: Final = 4
"""A call waits for funds rather than start with less than a quarter of an equal share."""


class Concurrency:
    """Tracks how many calls one budget has recently had at once."""

    __slots__ = ("_calls_since_peak", "_peak")

    def __init__(self) -> None:
        self._peak = 0
        self._calls_since_peak = 0

    def observe(self, count: int) -> None:
        """Records the number of calls that are in flight or waiting."""
        if count >= self._peak or self._calls_since_peak > _ROUNDS_REMEMBERED * self._peak:
            self._peak, self._calls_since_peak = count, 0

    def on_reserved(self) -> None:
        """Records that a call has started."""
        self._calls_since_peak += 1

    def share(self, request: Reserve, free: Funds, held: Amount, in_flight: int) -> Amount | None:
        """Returns the amount to reserve for a call, or None if the call should wait.

        Args:
            free: the funds that are not reserved.
            held: the reservations of the calls in flight.
            in_flight: the number of those calls.
        """
        assert request.enough is not None
        expected = max(1, self._peak - in_flight)

        def divided(units: int | None, reserved: int) -> int | None:
            if units is None:
                return None
            equal = (units + reserved) // max(1, self._peak)
            return min(equal, max(units // expected, equal // _SMALLEST_SHARE_DIVISOR))

        shares = divided(free[0], held.energy_uj), divided(free[1], held.cost_microusd)
        amount = scaled_down(request.most, request.enough, shares)
        if request.mode == "immediate" and not _fits(amount, shares):
            return None  # The call's next offer has a tighter bound.
        return amount if _fits(amount, free) else None


def _fits(amount: Amount, funds: Funds) -> bool:
    """Returns whether funds cover an amount."""
    pairs = zip(astuple(amount), funds, strict=True)
    return all(available is None or units <= available for units, available in pairs)


def scaled_down(most: Amount, least: Amount, funds: Funds, *, slack: int = 0) -> Amount:
    """Scales energy and dollars by the same factor to fit `funds`, but not below `least`.

    `slack` is added to both, up to `most`.
    """
    spans = astuple(most - least)
    numerator, denominator = 1, 1
    for available, floor, span in zip(funds, astuple(least), spans, strict=True):
        if available is not None and span and (available - floor) * denominator < numerator * span:
            numerator, denominator = max(0, available - floor), span
    return least + Amount(*(min(span, span * numerator // denominator + slack) for span in spans))
