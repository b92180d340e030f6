"""Local thermal throttle that lowers the power cap within one 100 ms epoch.

A CPU can overheat faster than gossip can react. `Guard` extrapolates the filtered temperature
three seconds ahead. Above the throttle threshold, the cap falls by up to 30 % per epoch; it
recovers slowly. The guard needs no network and trades throughput for safety. The cap limits how
many energy credits the node issues and, where the host allows, the CPU quota.
"""

from __future__ import annotations

from math import inf, isfinite
from typing import Final

from maxwell.heat.numeric import Number, at_least, at_most, low_pass

LOOK_AHEAD_S: Final = 3.0
SENSOR_LOOK_AHEAD_K_MAX: Final = 1.0
"""Limit on extrapolation from a real sensor, whose jump after a load step does not continue."""
THROTTLE_MARGIN_K: Final = 2.5
"""Margin below the trip point at which throttling starts; half covers sensor error."""
RELEASE_K: Final = 6.0
FILTER_S: Final = 0.4
SLOPE_FILTER_S: Final = 1.0
FALL_MAX: Final = 0.30
RISE_PER_S: Final = 0.05
NEVER_MS: Final = -1_000_000
"""Initial timestamp, old enough that the first reading yields no slope."""


class Guard:
    """Adjusts a node's power cap to keep it below the thermal trip point.

    Args:
        dynamic_w_max: the cap when not throttled, which is the lowest cap that allows full speed.
        is_modelled: whether the temperature is simulated, and so changes smoothly.
    """

    __slots__ = ("_at_ms", "_dynamic_w_max", "_slope", "_slope_max", "_t_c", "_trip_c", "cap_w")

    def __init__(self, trip_c: float, dynamic_w_max: float, *, is_modelled: bool = True) -> None:
        self._slope_max = inf if is_modelled else SENSOR_LOOK_AHEAD_K_MAX / LOOK_AHEAD_S
        self._trip_c = trip_c
        self._dynamic_w_max = dynamic_w_max
        self._at_ms = NEVER_MS
        self._t_c = 0.0
        self._slope = 0.0
        self.cap_w = dynamic_w_max

    @property
    def braking(self) -> bool:
        """Whether the node is throttled, meaning that its power cap is below the maximum."""
        return self.cap_w < self._dynamic_w_max

    def step(self, now_ms: int, t_c: float, load_w: float) -> float:
        """Processes a sensor reading and returns the dynamic power cap in watts.

        Args:
            now_ms: monotonic time.
            t_c: unfiltered temperature; a non-finite value lowers the cap.
            load_w: the processes' unthrottled power.
        """
        dt = (now_ms - self._at_ms) / 1_000
        self._at_ms = now_ms
        if not isfinite(t_c):
            self.cap_w = min(self.cap_w, load_w) * 0.9
            return self.cap_w
        if not 0 < dt <= 2.0:
            self._t_c, self._slope = t_c, 0.0
            return self.cap_w
        before = self._t_c
        self._t_c = low_pass(before, t_c, dt, FILTER_S)
        self._slope = low_pass(self._slope, (self._t_c - before) / dt, dt, SLOPE_FILTER_S)
        over = over_threshold_k(self._t_c, min(self._slope, self._slope_max), self._trip_c)
        if over > 0:
            self.cap_w = throttled_cap_w(at_most(self.cap_w, load_w), over, dt)
        elif self.braking and self._t_c < self._trip_c - RELEASE_K:
            self.cap_w = recovered_cap_w(self.cap_w, self._dynamic_w_max, dt)
        return self.cap_w


def over_threshold_k(t_c: Number, slope_k_per_s: Number, trip_c: float) -> Number:
    """Returns how far the predicted temperature exceeds the throttle threshold."""
    return t_c + LOOK_AHEAD_S * at_least(slope_k_per_s, 0.0) - (trip_c - THROTTLE_MARGIN_K)


def throttled_cap_w(drawn_w: Number, over_k: Number, dt_s: float) -> Number:
    """Returns the reduced power cap of a node above the throttle threshold."""
    fall = at_most(0.06 * over_k, FALL_MAX) * dt_s / 0.1
    return at_least(drawn_w * (1 - at_most(fall, 1.0)), 0.0)


def recovered_cap_w(cap_w: Number, dynamic_w_max: float, dt_s: float) -> Number:
    """Returns the increased power cap of a node that has cooled down."""
    return at_most(cap_w + RISE_PER_S * dt_s * dynamic_w_max, dynamic_w_max)
