"""State machine for overheating, suspension and recovery.

OK/WARM → DISTRESS (full evacuation) → ASLEEP (suspended, 10 W) → OK, with a gradual ramp-up. A
power feed that loses capacity leads to DRAINING instead, which evacuates only the excess load.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.gossip_entry import State

if TYPE_CHECKING:
    from maxwell.heat.numeric import BoolLike, Number
    from maxwell.heat.settings import HeatSettings
    from maxwell.heat.temperature_filter import ThermalEstimate

WAKE_BACKOFF_MAX: Final = 16


def is_hot(settings: HeatSettings, t_c: Number) -> BoolLike:
    """Returns whether `t_c` is close enough to the temperature limit to start an evacuation."""
    return t_c > settings.trip_c - settings.distress_below_trip_k


def is_warming(settings: HeatSettings, t_c: Number, slope_k_per_s: Number) -> BoolLike:
    """Returns whether the node is warm and heating fast enough to be at risk of overheating."""
    return (t_c > settings.distress_floor_c) & (slope_k_per_s > settings.distress_slope_k_per_s)


class DistressStateMachine:
    """Tracks a node's thermal state and recovery backoff."""

    __slots__ = (
        "_cool_since_ms",
        "_ramp_from_ms",
        "_settings",
        "backoff",
        "entered_ms",
        "reason",
        "state",
    )

    def __init__(self, settings: HeatSettings) -> None:
        self._settings = settings
        self.state = State.OK
        self.entered_ms = 0
        self.reason = ""
        self.backoff = 1
        self._cool_since_ms: int | None = None
        self._ramp_from_ms: int | None = None

    def distress_reason(self, estimate: ThermalEstimate) -> str:
        """Returns why the node must be evacuated, or an empty string if it is healthy."""
        settings = self._settings
        if not estimate.ready:
            return ""
        if is_hot(settings, estimate.t_c) and not estimate.is_boosting:
            return "hot"
        if estimate.fan_failed:
            return "fan"
        if (
            is_warming(settings, estimate.t_c, estimate.slope_k_per_s)
            and estimate.time_to_trip_s() < settings.distress_horizon_s
        ):
            return "rising"
        return ""

    def enter(self, now_ms: int, state: State, reason: str) -> None:
        """Transitions to `state` and resets the cool-down timer."""
        self.state = state
        self.entered_ms = now_ms
        self.reason = reason
        self._cool_since_ms = None

    def cooled(self, now_ms: int, estimate: ThermalEstimate) -> bool:
        """Returns whether the node has been cool for long enough to resume.

        A failed fan raises the learned thermal resistance, so the node stays suspended for as long
        as even idling would overheat it. The wait doubles each time the node overheats again, up to
        a factor of sixteen.
        """
        settings = self._settings
        idle_c = estimate.inlet_c + estimate.resistance_k_per_w * settings.idle_w
        limit = settings.trip_c - settings.exit_below_trip_k
        if estimate.t_c >= limit or idle_c >= limit:
            self._cool_since_ms = None
            return False
        if self._cool_since_ms is None:
            self._cool_since_ms = now_ms
        held_s = (now_ms - self._cool_since_ms) / 1_000
        return held_s >= settings.exit_hold_s * self.backoff

    def recover(self, now_ms: int) -> None:
        """Transitions to OK, after which the node gradually accepts more load."""
        self.enter(now_ms, State.OK, "cooled")
        self.backoff = min(self.backoff * 2, WAKE_BACKOFF_MAX)
        self._ramp_from_ms = now_ms

    def ramp(self, now_ms: int) -> float:
        """Returns the fraction of its spare power that the node may fill after overheating.

        By default, the fraction grows by 0.1 every 10 s until it reaches 1.
        """
        if self._ramp_from_ms is None:
            return 1.0
        share = self._settings.ramp_per_10s * (1 + (now_ms - self._ramp_from_ms) // 10_000)
        if share >= 1.0:
            self._ramp_from_ms = None
            return 1.0
        return share
