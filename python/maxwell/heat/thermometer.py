"""Reads CPU temperature from a host sensor or a simulated substitute."""

from __future__ import annotations

import os
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.energy import HostPaths
from maxwell.heat import host_sensors
from maxwell.heat.host_sensors import Thermometer, processor_thermometer, sensor_reader, usable
from maxwell.heat.simulated_cpu import SimulatedCpu
from maxwell.heat.temperature_filter import READING_C_MAX, READING_C_MIN

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config.schema import HeatConfig

HOST: Final = HostPaths()
SEARCH_MS: Final = 5_000
"""Interval between searches for sensors while no CPU driver provides a reading."""
REFRESH_MS: Final = 60_000
"""The interval otherwise, which finds a socket that appeared after the first."""
PERIOD_MS: Final = 2_000
PERIODS: Final = 10
RISE_RATIO: Final = 0.1
"""The fraction of all CPUs that counts as added load."""


class HostLoad:
    """Compares the host's CPU utilisation with its recent mean."""

    def __init__(self, host: HostPaths) -> None:
        self._host = host
        self._rise_cpus = RISE_RATIO * (os.cpu_count() or 1)
        self._at_ms = -PERIOD_MS
        self._busy_ns: int | None = None
        self._busy_cpus: deque[float] = deque(maxlen=PERIODS)

    def has_risen(self, now_ms: int) -> bool:
        """Takes a sample if one is due, and returns whether it shows added load."""
        dt_ms, before_ns = now_ms - self._at_ms, self._busy_ns
        if 0 <= dt_ms < PERIOD_MS:
            return False
        self._at_ms, self._busy_ns = now_ms, self._host.busy_ns()
        if before_ns is None or self._busy_ns is None or dt_ms < 0:
            return False
        samples = self._busy_cpus
        samples.append((self._busy_ns - before_ns) / (dt_ms * 1_000_000))
        return samples[-1] > sum(samples) / len(samples) + self._rise_cpus


class TemperatureSource:
    """The temperature source of a node's thermal controller.

    A controller has one trip point, but each sensor has its own limit. Readings are therefore
    shifted to keep their margin: 77 °C with a limit of 98 °C reads as 69 °C with a trip point of
    90 °C. This also lets peers with different CPUs compare their temperatures.

    Args:
        heat: the sensor and its limits.
        read: replaces the configured sensor; returns °C.

    Attributes:
        simulated_cpu: the simulated CPU, if any.
        offset_k: the true temperature minus the latest reading.

    Raises:
        EnergyError: MX1402 if the configured sensor provides no reading.
    """

    def __init__(
        self, heat: HeatConfig, read: Callable[[], float] | None, *, idle_mw: int, full_mw: int
    ) -> None:
        if read is None and not heat.simulated:
            read = sensor_reader(heat.sensor, is_required=not heat.log_only)
        self._heat = heat
        self._read = read
        self._load = HostLoad(HOST)
        self._searched_ms = 0
        path = host_sensors.SYS_CLASS if heat.sensor == "auto" else Path(heat.sensor)
        self._is_on_host = isinstance(read, Thermometer) and path.is_relative_to(HOST.sysfs)
        self._path = path
        self._was_usable = True
        self.offset_k = 0.0
        self.simulated_cpu: SimulatedCpu | None = None
        if read is None:
            self.simulated_cpu = SimulatedCpu(
                inlet_c=float(heat.inlet_c),
                peak_c=float(heat.peak_c),
                full_w=max(full_mw, 1) / 1_000,
                start_w=idle_mw / 1_000,
            )

    @property
    def name(self) -> str | None:
        """The real sensor's name, if any."""
        return self._read.name if isinstance(self._read, Thermometer) else None

    @property
    def is_missing(self) -> bool:
        """Whether no CPU sensor has been found yet."""
        return isinstance(self._read, Thermometer) and not self._read.sensors

    @property
    def warning(self) -> str | None:
        """Any doubt about the selected sensor or its limit."""
        if not isinstance(self._read, Thermometer):
            return None
        return self._read.warning(None if self._heat.uses_sensor_limits else self._heat.trip_c)

    @property
    def has_cpu_driver(self) -> bool:
        """Whether the readings come from the CPU itself."""
        return isinstance(self._read, Thermometer) and self._read.has_cpu_driver

    def has_load_risen(self, now_ms: int) -> bool:
        """Returns whether the sensor is this host's, and the host has just become busier."""
        return self._is_on_host and self._load.has_risen(now_ms)

    def read(self, now_ms: int, power_w: float) -> float:
        """Returns the shifted temperature in °C, or NaN if the sensor is unreadable.

        Args:
            now_ms: monotonic time.
            power_w: mean power since the previous call.
        """
        if self.simulated_cpu is not None:
            return self.simulated_cpu.advance(now_ms, power_w)
        assert self._read is not None, "expected a sensor when the CPU is not simulated"
        if not isinstance(self._read, Thermometer):
            return self._read()
        sensors = self._read = self._search(now_ms, self._read)
        heat = self._heat
        t_c, limit_c = (
            sensors.nearest_limit() if heat.uses_sensor_limits else (sensors(), heat.trip_c)
        )
        self._was_usable = usable(t_c)
        if not self._was_usable:
            return t_c
        self.offset_k = float(limit_c - heat.trip_c)
        return min(max(t_c - self.offset_k, READING_C_MIN), READING_C_MAX)

    def _search(self, now_ms: int, current: Thermometer) -> Thermometer:
        """Returns the sensors to read, looking for better ones when a search is due."""
        interval_ms = REFRESH_MS if current.has_cpu_driver and self._was_usable else SEARCH_MS
        if current.rank is None or now_ms - self._searched_ms < interval_ms:
            return current
        self._searched_ms = now_ms
        found = processor_thermometer(self._path)
        return found if found.supersedes(current) else current
