"""Tracks the hours in which a node's energy counters gave no usable reading (a gap).

In a standalone run, one gap labels all the energy as `modelled` (estimated rather than measured).
On a daemon, the label applies only to the hours that the gap overlaps.
"""

from __future__ import annotations

from typing import Final

HOUR_NS: Final = 3_600_000_000_000


class HourlyGapTracker:
    """Counts the hours since the energy meter started, and how many had unusable readings.

    Args:
        each: whether to track hours separately; otherwise the whole run is one period.

    Attributes:
        started: number of hours started.
        modelled: number of hours with a gap.
    """

    def __init__(self, *, each: bool) -> None:
        self._hourly = each
        self._last_gap: int | None = None  # The latest hour with a gap, counted from 0.
        self.started = 1
        self.modelled = 0

    def record(self, since_ns: int, now_ns: int, *, has_gap: bool) -> None:
        """Records the interval between two readings, in nanoseconds since the start."""
        if self._hourly:
            self.started = 1 + now_ns // HOUR_NS
        if not has_gap:
            return
        first = since_ns // HOUR_NS if self._hourly else 0
        if self._last_gap is not None:
            first = max(first, self._last_gap + 1)
        self._last_gap = self.started - 1
        self.modelled += max(0, self.started - first)

    @property
    def is_measured(self) -> bool:
        """Whether the energy counters were usable throughout the current and the previous hour.

        The previous hour is included so that the result covers all energy billed in the last 60
        minutes.
        """
        return self._last_gap is None or self._last_gap + 2 <= self.started - 1
