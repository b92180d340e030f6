"""Validates and filters sensor readings, and predicts the temperature.

T is the die temperature, T_in the inlet temperature, P the power, R the thermal resistance and C
the heat capacity.

T_f is a 2 s exponential moving average, and the prediction is T̂ = T_f + lead · slope. The slope is
that of the heat sink temperature (T − R_die·P), averaged over 3 s. The die temperature follows
power within seconds, so using its slope would make a sudden load increase look like a fan failure.
R is learned as (T − T_in)/P while the slope is small. The instantaneous resistance (T − T_in)/(P −
C·slope) distinguishes fan failure from added load within seconds.

If a reading is NaN, out of range, or stuck despite a power change, the model T_in + R·P replaces it
and `trusted` is False.

R_die and C are unknown for a real sensor (`is_modelled` is False). The slope and the fan check then
come from `TemperatureTrend`, and a constant reading is believed.
"""

from __future__ import annotations

import os
import stat
from math import inf, isfinite, log, nan
from typing import TYPE_CHECKING, Final

from maxwell.heat.numeric import BoolLike, Number, at_least, at_most, low_pass
from maxwell.heat.temperature_trend import TemperatureTrend

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.settings import HeatSettings

READING_C_MIN: Final = -40.0
READING_C_MAX: Final = 150.0
POWER_W_MAX: Final = 10_000_000.0
"""100 kW in the smallest power unit in use; see `maxwell.heat.settings_scaling`."""
READING_BYTES_MAX: Final = 64
"""Size limit of a sensor file, far above that of any valid reading."""
GAP_S_MAX: Final = 5.0
"""Longest gap between readings. A longer or negative gap resets the filters."""
STUCK_K: Final = 6.0
STUCK_S: Final = 10.0
POWER_FILTER_S: Final = 2.4
INLET_FILTER_S: Final = 5.0
RESISTANCE_FILTER_S: Final = 30.0
SENSOR_LEAD_K_MAX: Final = 2.0
"""The most that a prediction may add to a real sensor's temperature."""
RISE_K_MIN: Final = 0.1
"""Floor on the die-to-inlet temperature difference when estimating resistance."""


def read_sensor(path: Path) -> float:
    """Reads a millidegree file as °C, or NaN on failure. Does not check the range."""
    try:
        return int(read_small_file(path)) / 1_000
    except ValueError:
        return nan


def read_small_file(path: Path) -> bytes:
    """Reads a small regular file, or returns empty bytes on any failure.

    The read is bounded and never blocks, even if the path is a pipe or device.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY)
        try:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                return b""
            data = os.read(descriptor, READING_BYTES_MAX + 1)
        finally:
            os.close(descriptor)
    except OSError:
        return b""
    return data if len(data) <= READING_BYTES_MAX else b""


class ThermalEstimate:
    """Estimates a node's thermal state from its sensor readings.

    Attributes:
        t_c: filtered temperature.
        slope_k_per_s: filtered rate of change of the heat sink temperature.
        t_hat_c: predicted temperature.
        inlet_c, power_w: filtered inlet temperature and power.
        resistance_k_per_w: learned die-to-inlet thermal resistance.
        trusted: whether the latest reading was valid.
        ready: whether the filters hold a reading. Until then, `update` restarts them.
    """

    __slots__ = (
        "_at_ms",
        "_counters",
        "_fault_s",
        "_last_raw",
        "_power_then_w",
        "_settings",
        "_sink_c",
        "_sink_slope",
        "_stuck_s",
        "_trend",
        "inlet_c",
        "power_w",
        "ready",
        "resistance_k_per_w",
        "slope_k_per_s",
        "t_c",
        "t_hat_c",
        "trusted",
    )

    def __init__(self, settings: HeatSettings, counters: HeatCounters) -> None:
        self._settings = settings
        self._counters = counters
        self._at_ms = 0
        self._sink_c = 0.0
        self._sink_slope = 0.0
        self._trend: TemperatureTrend | None = None
        self._fault_s = 0.0  # For how long cooling has seemed to fail.
        self._stuck_s = 0.0  # For how long the reading has ignored a change in power.
        self._last_raw = inf
        self._power_then_w = 0.0  # The power when the reading last changed, to `_last_raw`.
        self.ready = False
        self.trusted = False
        self.t_c = settings.reference_c
        self.t_hat_c = settings.reference_c
        self.slope_k_per_s = 0.0
        self.inlet_c = 22.0
        self.power_w = settings.idle_w
        self.resistance_k_per_w = settings.resistance_k_per_w

    def update(self, now_ms: int, t_c: float, power_w: float, inlet_c: float) -> float:
        """Processes a reading; returns the seconds since the previous one, or 0 on reset."""
        settings = self._settings
        dt = (now_ms - self._at_ms) / 1_000
        if self.ready and not 0 < dt <= GAP_S_MAX:
            self._counters.clock_jumps += 1
            self.ready = False
        if isfinite(power_w) and 0 <= power_w <= POWER_W_MAX:
            share = 1.0 if not self.ready else dt / (POWER_FILTER_S + dt)
            self.power_w += (power_w - self.power_w) * share
        else:
            self._counters.readings_bad += 1
        if isfinite(inlet_c) and READING_C_MIN <= inlet_c <= READING_C_MAX:
            share = 1.0 if not self.ready else dt / (INLET_FILTER_S + dt)
            self.inlet_c += (inlet_c - self.inlet_c) * share
        else:
            self._counters.readings_bad += 1
        t_c = self._checked(dt, t_c)
        sink = t_c - settings.die_resistance_k_per_w * self.power_w
        if not self.ready:
            self._restart(now_ms, t_c, sink)
            return 0.0
        self._at_ms = now_ms
        self.t_c = low_pass(self.t_c, t_c, dt, settings.filter_s)
        before = self._sink_c
        self._sink_c = low_pass(before, sink, dt, settings.filter_s)
        slope = (self._sink_c - before) / dt
        self._sink_slope = low_pass(self._sink_slope, slope, dt, settings.slope_filter_s)
        if self._trend is None:  # The sensor `is_modelled`; a real one has a trend.
            self.slope_k_per_s = self._sink_slope
            self.t_hat_c = self.t_c + settings.lead_s * self.slope_k_per_s
            is_failing = self._learn(dt) and self._has_resistance_jumped()
        else:
            self._trend.update(now_ms / 1_000, self.t_c, self.power_w)
            self.slope_k_per_s = self._trend.slope_k_per_s
            is_urgent = 0 < self.time_to_trip_s() < settings.distress_horizon_s
            lead_k = min(settings.lead_s * self.slope_k_per_s, SENSOR_LEAD_K_MAX)
            self.t_hat_c = self.t_c + (lead_k if is_urgent else 0.0)
            self._learn(dt)
            is_failing = self._trend.defies_throttling
        self._fault_s = self._fault_s + dt if is_failing else 0.0
        return dt

    def _restart(self, now_ms: int, t_c: float, sink_c: float) -> None:
        self._at_ms = now_ms
        self.t_c = t_c
        self.t_hat_c = t_c
        self._sink_c = sink_c
        self._sink_slope = 0.0
        if not self._settings.is_modelled:
            self._trend = TemperatureTrend(self._settings)
        self.slope_k_per_s = 0.0
        self._fault_s = 0.0
        self.ready = True

    def _checked(self, dt_s: float, t_c: float) -> float:
        """Returns the reading, or a model estimate if it is invalid or stuck."""
        model = self.inlet_c + self.resistance_k_per_w * self.power_w
        if not (isfinite(t_c) and READING_C_MIN <= t_c <= READING_C_MAX):
            self._counters.readings_bad += 1
            self.trusted = False
            # Fail safe: a missing reading must never lower the estimate.
            return max(model, self.t_c) if self.ready else model
        if t_c != self._last_raw or not self._settings.is_modelled:
            self._last_raw = t_c
            self._power_then_w = self.power_w
            self._stuck_s = 0.0
        elif abs(model - t_c) > STUCK_K and self._expected_change_k() > STUCK_K:
            self._stuck_s += dt_s if self.ready else 0.0
        else:
            self._stuck_s = 0.0
        if self._stuck_s > STUCK_S:
            self._counters.readings_bad += 1
            self.trusted = False
            return max(model, t_c)
        self.trusted = True
        return t_c

    def _expected_change_k(self) -> float:
        """Returns the temperature change that the change in power should have caused.

        Both changes are measured from the last time that the sensor's value changed.

        Under constant load, a working sensor with 1 K resolution can stay unchanged for minutes
        while the thermal resistance is relearned, so model error alone does not mean that the
        sensor is stuck.
        """
        return self.resistance_k_per_w * abs(self.power_w - self._power_then_w)

    def _learn(self, dt_s: float) -> bool:
        """Updates the steady-state thermal resistance; returns whether it is measurable."""
        settings = self._settings
        rise = self.t_c - self.inlet_c
        if not self.trusted or rise <= 0 or self.power_w <= settings.suspend_w * 2:
            return False
        if abs(self._sink_slope) < 0.05:
            measured = measured_resistance(settings, rise, self.power_w)
            share = dt_s / (RESISTANCE_FILTER_S + dt_s)
            # At low power, other heat sources inflate the apparent resistance.
            if self.power_w >= settings.learn_from_w or measured < self.resistance_k_per_w:
                self.resistance_k_per_w += (measured - self.resistance_k_per_w) * share
        return True

    def _has_resistance_jumped(self) -> bool:
        now, learnt = self.momentary_resistance(), self.resistance_k_per_w
        return bool(cooling_fails(self._settings, now, learnt, self.inlet_c, self.power_w))

    def momentary_resistance(self) -> float:
        rise_k = self.t_c - self.inlet_c
        return momentary_resistance(self._settings, rise_k, self.power_w, self.slope_k_per_s)

    def expect_rise(self, now_ms: int) -> None:
        """Records added load that the metered power may not show."""
        if self._trend is not None:
            self._trend.expect_rise(now_ms / 1_000)

    @property
    def is_boosting(self) -> bool:
        """Whether throttling still has time to contain the heat of added load."""
        return self._trend is not None and self._trend.is_boosting

    @property
    def fan_failed(self) -> bool:
        """Whether thermal resistance has far exceeded its learned value for several seconds."""
        return self._fault_s >= self._settings.fault_confirm_s

    def learn_fault(self) -> None:
        """Raises the learned thermal resistance to its instantaneous value after a fan failure.

        Skips the usual smoothing, because a failed fan will not recover.
        """
        self.resistance_k_per_w = max(self.resistance_k_per_w, self.momentary_resistance())

    def time_to_trip_s(self) -> float:
        """Returns the predicted seconds until the temperature limit, or infinity if not heating.

        Extrapolates linearly. If the instantaneous resistance implies an equilibrium above the
        limit, returns the larger of the linear and exponential estimates.
        """
        settings = self._settings
        left = settings.trip_c - self.t_c
        if left <= 0:
            return 0.0
        if self.slope_k_per_s <= 1e-3:
            return inf
        line = left / self.slope_k_per_s
        resistance = self.momentary_resistance()
        equilibrium = self.inlet_c + resistance * self.power_w
        if equilibrium <= settings.trip_c or not settings.is_modelled:
            return line
        tau = resistance * settings.capacity_j_per_k
        curve = tau * log((equilibrium - self.t_c) / (equilibrium - settings.trip_c))
        return max(line, curve) if curve > 0 else line


def measured_resistance(settings: HeatSettings, rise_k: Number, power_w: Number) -> Number:
    """Returns the steady-state thermal resistance in K/W, clamped to the configured range.

    `rise_k` is the die temperature minus the inlet temperature.
    """
    minimum, maximum = settings.resistance_min_k_per_w, settings.resistance_max_k_per_w
    return at_most(at_least(rise_k / power_w, minimum), maximum)


def momentary_resistance(
    settings: HeatSettings, rise_k: Number, power_w: Number, slope_k_per_s: Number
) -> Number:
    """Returns the instantaneous thermal resistance in K/W, capped at the configured maximum.

    Divides `rise_k` (die minus inlet temperature) by the power that is dissipated rather than
    stored: power − heat capacity · temperature slope.
    """
    rise_k = at_least(rise_k, RISE_K_MIN)
    net_w = power_w - settings.capacity_j_per_k * slope_k_per_s
    return rise_k / at_least(net_w, rise_k / settings.resistance_max_k_per_w)


def cooling_fails(
    settings: HeatSettings, momentary: Number, learnt: Number, inlet_c: Number, power_w: Number
) -> BoolLike:
    """Returns whether cooling has degraded sharply and cannot sustain the current power."""
    worse = momentary > settings.fault_resistance_ratio * learnt
    return worse & (inlet_c + momentary * power_w > settings.trip_c)
