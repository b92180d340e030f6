"""A two-node RC thermal model, driven by metered power, for hosts without a sensor.

C_die dT/dt = P − (T_die − T_sink)/R_die; C_sink dT/dt = (T_die − T_sink)/R_die − (T_sink −
T_in)/R_sink. These are the die and heat sink equations of `maxwell.lab.heat.thermal_model`, with
the same time constants (2.4 and 38 s) and resistance ratio. Resistances are scaled so that full
power reaches a configured temperature, on a 5 W laptop or a 300 W server alike.

Fan speed is constant until failure; leakage, neighbours and noise are omitted. Only basic
floating-point arithmetic is used, so results are identical on every machine.
"""

from __future__ import annotations

from typing import Final

STEP_S_MAX: Final = 0.1
"""Maximum Euler step, well below the shorter time constant of 2.4 s."""
GAP_S_MAX: Final = 600.0
"""Maximum time simulated per update, enough to reach the steady state."""
DIE_SHARE: Final = 0.25
"""Die-to-sink fraction of the total resistance: 0.04 of 0.16 K/W in `PlantModel`."""
DIE_TAU_S: Final = 2.4
SINK_TAU_S: Final = 37.8
DEAD_FAN_RATIO: Final = 5.0
"""Factor by which fan failure raises the heat sink resistance, as in `PlantModel`."""


class SimulatedCpu:
    """A simulated CPU die and heat sink.

    Args:
        peak_c: steady-state die temperature at `full_w`.
        start_w: power that determines the initial steady state.
    """

    __slots__ = ("_at_ms", "_c_die", "_c_sink", "_inlet_c", "_r_die", "_r_sink", "_sink_c", "t_c")

    def __init__(self, *, inlet_c: float, peak_c: float, full_w: float, start_w: float) -> None:
        assert peak_c > inlet_c, "the peak temperature must exceed the inlet temperature"
        assert full_w > 0, "full power must be positive"
        resistance = (peak_c - inlet_c) / full_w
        self._r_die = DIE_SHARE * resistance
        self._r_sink = resistance - self._r_die
        self._c_die = DIE_TAU_S / self._r_die
        self._c_sink = SINK_TAU_S / self._r_sink
        self._inlet_c = inlet_c
        self._at_ms: int | None = None
        self.settle(start_w)

    def settle(self, power_w: float) -> None:
        """Jumps to the steady state for a constant power."""
        self._sink_c = self._inlet_c + self._r_sink * power_w
        self.t_c = self._sink_c + self._r_die * power_w
        """Temperature of the die."""

    def fail_fan(self) -> None:
        """Simulates a fan failure, which cuts heat dissipation to a fifth."""
        self._r_sink *= DEAD_FAN_RATIO

    def advance(self, now_ms: int, power_w: float) -> float:
        """Advances the model and returns the die temperature.

        `power_w` is the mean since the previous call. A backward clock step counts as zero elapsed
        time.
        """
        passed_s = 0.0 if self._at_ms is None else (now_ms - self._at_ms) / 1_000
        self._at_ms = now_ms
        left_s = min(max(passed_s, 0.0), GAP_S_MAX)
        while left_s > 0:
            dt_s = min(left_s, STEP_S_MAX)
            flow_w = (self.t_c - self._sink_c) / self._r_die
            out_w = (self._sink_c - self._inlet_c) / self._r_sink
            self.t_c += dt_s * (power_w - flow_w) / self._c_die
            self._sink_c += dt_s * (flow_w - out_w) / self._c_sink
            left_s -= dt_s
        return self.t_c
