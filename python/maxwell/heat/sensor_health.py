"""Detects a temperature sensor that is unreadable or stuck."""

from __future__ import annotations

import math
from typing import Final

from maxwell.heat.host_sensors import usable
from maxwell.heat.numeric import low_pass

STUCK: Final = "is stuck while the power changes"
TIMEOUT_MS: Final = 2_000
RECOVERY_MS: Final = 5_000
STUCK_MS: Final = 60_000
STUCK_POWER_RATIO: Final = 1.5
RESPONSE_MS: Final = 15_000
"""A working sensor's reading changes if the power differs by `STUCK_POWER_RATIO` for this long."""
SETTLE_MS: Final = 5_000
"""Power changes this soon after a new reading belong to it, because the meter may lag."""
POWER_FILTER_S: Final = 0.5
POWER_W_MIN: Final = 0.5


class SensorHealth:
    """Tracks whether a sensor has failed.

    Attributes:
        failure: the symptom, or an empty string while the sensor works.
    """

    def __init__(self) -> None:
        self.failure = ""
        self._good_since_ms: int | None = None  # The start of the current run of good readings.
        self._valid_ms = 0  # The time of the latest plausible reading.
        self._t_c = math.nan
        self._changed_ms = 0  # When the reading last changed, to `_t_c`.
        self._baseline_w = POWER_W_MIN  # The power just after that change.
        self._unanswered_ms = 0  # For how long the power has since been far from that baseline.

    def update(self, now_ms: int, t_c: float, power_w: float) -> None:
        """Processes an unfiltered reading."""
        if not usable(t_c):
            self._good_since_ms = None
            if now_ms - self._valid_ms >= TIMEOUT_MS:
                self.failure = "has no valid reading"
            return
        dt_ms, self._valid_ms = min(max(now_ms - self._valid_ms, 0), TIMEOUT_MS), now_ms
        if self._is_stuck(now_ms, dt_ms, t_c, max(power_w, POWER_W_MIN)):
            self._good_since_ms = None
            self.failure = STUCK
        elif self._good_since_ms is None:
            self._good_since_ms = now_ms
        elif now_ms - self._good_since_ms >= RECOVERY_MS:
            self.failure = ""

    def _is_stuck(self, now_ms: int, dt_ms: int, t_c: float, power_w: float) -> bool:
        if t_c != self._t_c:
            self._t_c, self._changed_ms, self._unanswered_ms = t_c, now_ms, 0
        if now_ms - self._changed_ms < SETTLE_MS:
            self._baseline_w = low_pass(self._baseline_w, power_w, dt_ms / 1_000, POWER_FILTER_S)
        elif not 1 / STUCK_POWER_RATIO <= power_w / self._baseline_w <= STUCK_POWER_RATIO:
            self._unanswered_ms += dt_ms
        return now_ms - self._changed_ms >= STUCK_MS and self._unanswered_ms >= RESPONSE_MS
