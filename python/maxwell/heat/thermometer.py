"""Reads CPU temperature from a host sensor or a simulated substitute."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.heat.host_sensors import Thermometer
from maxwell.heat.simulated_cpu import SimulatedCpu

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config.schema import HeatConfig


class TemperatureSource:
    """The temperature source of a node's thermal controller.

    Args:
        heat: temperature limits for the simulation.
        read: reads a real sensor in °C; None selects simulation.

    Attributes:
        simulated_cpu: the simulated CPU, if any.
        name: the real sensor's name, if any.
    """

    def __init__(
        self, heat: HeatConfig, read: Callable[[], float] | None, *, idle_mw: int, full_mw: int
    ) -> None:
        self._read = read
        self.name = read.name if isinstance(read, Thermometer) else None
        self.simulated_cpu: SimulatedCpu | None = None
        if read is None:
            self.simulated_cpu = SimulatedCpu(
                inlet_c=float(heat.inlet_c),
                peak_c=float(heat.peak_c),
                full_w=max(full_mw, 1) / 1_000,
                start_w=idle_mw / 1_000,
            )

    def read(self, now_ms: int, power_w: float) -> float:
        """Returns the temperature in °C, or NaN if the sensor is unreadable.

        Args:
            now_ms: monotonic time.
            power_w: mean power since the previous call.
        """
        if self.simulated_cpu is not None:
            return self.simulated_cpu.advance(now_ms, power_w)
        assert self._read is not None, "expected a sensor when the CPU is not simulated"
        return self._read()
