"""Counts the calls that share funds, and fits reservations to funds."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import astuple

from maxwell.records.energy_cost_pair import Amount

Funds = Sequence[int | None]
"""Energy and dollars; None is unlimited."""
ENERGY: Final = 0
COST: Final = 1
"""Indexes into `Funds`, and into the fields of an `Amount`."""

_ROUNDS_REMEMBERED: Final = 3


class Concurrency:
    """Tracks how many calls one budget has recently had at once."""

    __slots__ = ("_calls_since_peak", "_peak", "_peak_since")

    def __init__(self) -> None:
        self._peak = 0
        self._calls_since_peak = 0
        self._peak_since = 0
        """The highest count since `_peak`, which it replaces after a few rounds of calls."""

    def observe(self, count: int) -> None:
        """Records the number of calls that are in flight or waiting."""
        self._peak_since = max(self._peak_since, count)
        if count >= self._peak or self._calls_since_peak > _ROUNDS_REMEMBERED * self._peak:
            self._peak, self._peak_since, self._calls_since_peak = self._peak_since, 0, 0

    def expect(self, count: int) -> None:
        """Anticipates the calls of jobs that have started, or exited if `count` is negative."""
        self._peak = max(0, self._peak + count)

    def on_reserved(self) -> None:
        """Records that a call has started."""
        self._calls_since_peak += 1

    def expected(self, in_flight: int) -> int:
        """Returns how many more calls to expect, besides those in flight and one that asks now."""
        return max(0, self._peak - in_flight - 1)


def fits(amount: Amount, funds: Funds) -> bool:
    """Returns whether funds cover an amount."""
    energy_uj, cost_microusd = funds
    return (energy_uj is None or amount.energy_uj <= energy_uj) and (
        cost_microusd is None or amount.cost_microusd <= cost_microusd
    )


def lower(funds: list[int | None], dimension: int, units: int) -> None:
    """Caps one dimension of `funds` at `units`."""
    current = funds[dimension]
    funds[dimension] = units if current is None else min(current, units)


def scaled_down(most: Amount, least: Amount, funds: Funds, *, slack: int = 0) -> Amount:
    """Scales energy and dollars by the same factor to fit `funds`, but not below `least`.

    `slack` is added to both, up to `most`.
    """
    if fits(most, funds):
        return most
    spans = astuple(most - least)
    numerator, denominator = 1, 1  # The part of the way from `least` to `most` that fits.
    for available, floor, span in zip(funds, astuple(least), spans, strict=True):
        if available is not None and span and (available - floor) * denominator < numerator * span:
            numerator, denominator = max(0, available - floor), span
    return least + Amount(*(min(span, span * numerator // denominator + slack) for span in spans))
