"""Derives the auction's minimum bid (reserve price) from the node's temperature-based price.

`maxwell.heat` computes the logarithm of that price every 500 ms, and the workers (cells) receive
the resulting minimum bid from `ThermalSubsystem`. Changes below 1% are suppressed, because each
update re-evaluates all bids.
"""

from __future__ import annotations

from typing import Final

from maxwell.heat.price import reserve_ppm

STEP_PPM: Final = 10_000
"""Minimum change in the reserve price: 1%, about the auction's smallest bid increment."""


class ThermalReserve:
    """Computes the auction's reserve price (minimum bid) from the temperature-based price.

    Args:
        base_ppm: the configured reserve, at least 1,000,000.

    Example:
        >>> reserve = ThermalReserve(1_000_000)
        >>> reserve.update(0.0), reserve.update(0.2), reserve.update(0.201)
        (None, 1221402, None)
    """

    def __init__(self, base_ppm: int) -> None:
        self._base_ppm = base_ppm
        self.ppm = base_ppm

    def update(self, ln_price: float) -> int | None:
        """Returns the new reserve price for a log thermal price, or None if it is unchanged."""
        target_ppm = reserve_ppm(self._base_ppm, ln_price)
        returns_to_base = target_ppm == self._base_ppm != self.ppm
        if not returns_to_base and abs(target_ppm - self.ppm) * 1_000_000 < STEP_PPM * self.ppm:
            return None
        self.ppm = target_ppm
        return target_ppm
