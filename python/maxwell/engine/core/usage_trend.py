"""Estimates a process's power and time to bankruptcy from its latest settlements."""

from __future__ import annotations

from collections import deque
from typing import Final

from maxwell.units import NS_PER_S

TREND_NS: Final = 1_000_000_000
"""Averaging window for a process's power and estimated time to bankruptcy."""


class UsageTrend:
    """The last second of a process's energy and balance."""

    def __init__(self) -> None:
        self.samples: Final[deque[tuple[int, int, int]]] = deque()
        """Samples of (time in ns, energy in µJ, balance in credits), oldest first."""

    def add(self, now_ns: int, energy_uj: int, balance_credits: int) -> None:
        self.samples.append((now_ns, energy_uj, balance_credits))
        while len(self.samples) > 2 and now_ns - self.samples[0][0] > TREND_NS:
            self.samples.popleft()

    @property
    def is_steady(self) -> bool:
        """Whether the process used no energy between its latest samples."""
        return len(self.samples) > 1 and self.samples[0][1] == self.samples[-1][1]

    def estimate(self) -> tuple[int, float | None]:
        """Returns the power in mW, and the seconds that the balance will last if it is falling."""
        if len(self.samples) < 2:
            return 0, None
        (t0, energy0, balance0), (t1, energy1, balance1) = self.samples[0], self.samples[-1]
        if t1 <= t0:
            return 0, None
        # One microjoule in a nanosecond is a kilowatt.
        power_mw = (energy1 - energy0) * 1_000_000 // (t1 - t0)
        falling = balance0 - balance1
        left_s = balance1 * (t1 - t0) / falling / NS_PER_S if falling > 0 else None
        return power_mw, left_s
