"""Thermal control for one node: raises the minimum bid and slows credit issuance when hot.

Every 100 ms, `Guard` predicts the temperature three seconds ahead and limits the share of the power
cap that is issued as credits. Twice a second, `PriceLaw` converts the predicted temperature to the
auction's minimum bid (reserve price). With no peers to compare against, only this node's
temperature affects the price. Only processes with an explicit bid pay that price. Processes that
bid automatically are throttled by the cells instead (`crates/kernel/src/scheduler/throttle.rs`).

A sensor counts as failed (`blind`) after two seconds without a valid reading, or if its reading
stays constant for a minute while power changes by 50%. The cap then falls to 30%, pricing assumes a
temperature at least 80% of the way from `reference_c` to `trip_c`, and an event is logged. Recovery
requires five seconds of valid readings.

With `sensor = "simulated"`, the metered power drives a two-node resistor-capacitor thermal model,
and the output is labelled as simulated.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.heat.counters import HeatCounters
from maxwell.heat.host_sensors import sensor_reader, usable
from maxwell.heat.price import PriceLaw, target_ln_price
from maxwell.heat.settings import HeatSettings
from maxwell.heat.temperature_filter import ThermalEstimate
from maxwell.heat.thermometer import TemperatureSource
from maxwell.heat.throttle import Guard
from maxwell.market.thermal_reserve_price import ThermalReserve
from maxwell.records.status_snapshot import HeatView
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell._native import Slot
    from maxwell.config import HeatConfig, NodeConfig
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message

EPOCHS_PER_READING: Final = 5
SENSOR_TIMEOUT_MS: Final = 2_000
STUCK_MS: Final = 60_000
STUCK_POWER_RATIO: Final = 1.5
"""A change in power by this factor within a minute must change a working sensor's reading."""
SENSOR_RECOVERY_MS: Final = 5_000
BLIND_CAP_PPM: Final = 300_000
BLIND_FALL_PPM: Final = 20_000
"""Cap reduction per epoch after a sensor failure, equal to 20% per second."""
BLIND_H: Final = 0.8
CAP_STEP_PPM: Final = 50_000
"""Minimum change in the power cap that is logged as an event."""
RESISTANCE_K_PER_W: Final = 0.02
"""Initial thermal resistance, set low so the model never overestimates a small chip's heat."""


class HeatChange(NamedTuple):
    """The result of one 100 ms step of thermal control."""

    reserve_ppm: int | None
    """The new reserve price, or None if unchanged."""
    cap_ppm: int
    """The fraction of the power cap that is issued as credits."""
    temperature_mc: int | None
    """Predicted temperature in thousandths of a degree; None without a sensor."""
    warning: str | None
    notable: bool
    """Whether to log an event: the first reading, or a change in reserve, cap or sensor health."""


class NodeHeat:
    """Derives the auction's minimum bid and the power cap from one temperature sensor.

    Args:
        config: the sensor and its temperature limits.
        base_ppm: the configured reserve price.
        cap_mw: the power cap above idle; None under a fixed budget, which is not throttled.
        full_mw: the node's peak power, for simulation.
        idle_mw: the node's idle power, for simulation.
        read: returns the temperature in °C; defaults to the configured sensor.

    Raises:
        EnergyError: MX1402 if the configured sensor provides no reading.
    """

    def __init__(
        self,
        config: HeatConfig,
        *,
        base_ppm: int,
        cap_mw: int | None,
        full_mw: int = PPM,
        idle_mw: int = 0,
        read: Callable[[], float] | None = None,
    ) -> None:
        self.simulated = config.simulated
        """Whether the temperature is simulated."""
        if not config.simulated:
            read = read or sensor_reader(config.sensor)
        self._source = TemperatureSource(config, read, idle_mw=idle_mw, full_mw=full_mw)
        self.sensor = self._source.name
        """The hardware sensor's name, or None if there is none."""
        self._inlet_c = float(config.inlet_c)
        self._settings = msgspec.structs.replace(
            HeatSettings(),
            trip_c=float(config.trip_c),
            reference_c=float(config.reference_c),
            resistance_k_per_w=RESISTANCE_K_PER_W,
        )
        self._max_w = max(1.0, (cap_mw or PPM) / 1_000)
        self._estimate = ThermalEstimate(self._settings, HeatCounters())
        self._law = PriceLaw(self._settings)
        self._guard = Guard(self._settings.trip_c, self._max_w)
        self._reserve = ThermalReserve(base_ppm)
        self._epoch = 0
        self._good_ms: int | None = None
        self._bad_ms = 0
        self._raw = math.nan
        self._raw_ms = 0
        self._power_range_w = (math.inf, 0.0)
        self.blind = False
        self.cap_ppm = PPM
        self._logged_cap_ppm = PPM

    def view(self) -> HeatView:
        """Returns the thermal metrics for the live table and Prometheus."""
        return HeatView(
            temperature_mc=None if self.blind else round(self._estimate.t_c * 1_000),
            predicted_mc=None if self.blind else round(self._estimate.t_hat_c * 1_000),
            reserve_ppm=self.reserve_ppm,
            cap_ppm=self.cap_ppm,
            simulated=self.simulated,
            sensor=self.sensor,
        )

    @property
    def reserve_ppm(self) -> int:
        """The lowest bid that the auction currently accepts."""
        return self._reserve.ppm

    def epoch(self, now_ms: int, power_mw: int) -> HeatChange:
        """Reads the sensor and updates the minimum bid and power cap. Called every 100 ms."""
        power_w = max(0, power_mw) / 1_000
        t_c = self._source.read(now_ms, power_w)
        warning = self._check_sensor(now_ms, t_c, power_w)
        if self.blind:
            self.cap_ppm = max(min(self.cap_ppm, BLIND_CAP_PPM), self.cap_ppm - BLIND_FALL_PPM)
        elif usable(t_c):
            # The guard starts from actual power, which may be far below the configured cap.
            cap_w = self._guard.step(now_ms, t_c, min(power_w, self._max_w))
            self.cap_ppm = min(PPM, int(cap_w / self._max_w * PPM))
        reserve = None
        if self._epoch % EPOCHS_PER_READING == 0:
            reserve = self._reserve.update(self._price(now_ms, t_c, power_w))
        self._epoch += 1
        moved = abs(self.cap_ppm - self._logged_cap_ppm) >= CAP_STEP_PPM or (
            self.cap_ppm == PPM and self._logged_cap_ppm != PPM
        )
        first = self._epoch == 1 and self.sensor is not None
        notable = first or moved or reserve is not None or warning is not None
        if notable:
            self._logged_cap_ppm = self.cap_ppm
        shown = None if self.blind else round(self._estimate.t_hat_c * 1_000)
        return HeatChange(reserve, self.cap_ppm, shown, warning, notable)

    def _price(self, now_ms: int, t_c: float, power_w: float) -> float:
        """Updates the temperature-based price and returns its natural logarithm."""
        settings = self._settings
        dt_s = EPOCHS_PER_READING / 10
        if self.blind:
            # The temperature trend is stale, so use the last estimate.
            h = max(BLIND_H, min(self._heat(self._estimate.t_c), 1.0))
        elif usable(t_c):
            self._estimate.update(now_ms, t_c, power_w, self._inlet_c)
            h = self._heat(self._estimate.t_hat_c)
        else:
            return self._law.ln_price
        assert target_ln_price(settings, h, h) >= 0, "a single node has no relative term"
        return self._law.step(dt_s, h, h)

    def _heat(self, t_c: float) -> float:
        settings = self._settings
        h = (t_c - settings.reference_c) / (settings.trip_c - settings.reference_c)
        return min(max(h, 0.0), 2.0)

    def _check_sensor(self, now_ms: int, t_c: float, power_w: float) -> str | None:
        """Checks sensor health and returns a warning if it changed."""
        if not usable(t_c):
            self._good_ms = None
            if not self.blind and now_ms - self._bad_ms >= SENSOR_TIMEOUT_MS:
                return self._fail_sensor("has no valid reading")
            return None
        self._bad_ms = now_ms
        low, high = self._power_range_w
        self._power_range_w = (min(low, power_w), max(high, power_w))
        if t_c != self._raw:
            self._raw, self._raw_ms = t_c, now_ms
            self._power_range_w = (power_w, power_w)
        elif now_ms - self._raw_ms >= STUCK_MS:
            low, high = self._power_range_w
            if high > STUCK_POWER_RATIO * max(low, 0.5):
                self._good_ms = None
                return None if self.blind else self._fail_sensor("is stuck while the power changes")
        if self._good_ms is None:
            self._good_ms = now_ms
        if self.blind and now_ms - self._good_ms >= SENSOR_RECOVERY_MS:
            self.blind = False
            # Let the guard restore the cap gradually.
            self._guard.cap_w = self.cap_ppm * self._max_w / PPM
            return "the temperature sensor is usable again"
        return None

    def _fail_sensor(self, why: str) -> str:
        self.blind = True
        return f"the temperature sensor {why}; using the fail-safe power cap and prices"


class ThermalSubsystem(Subsystem):
    """Adjusts the auction's minimum bid and the credit issuance rate from a temperature sensor.

    The `power_mw` callback returns the node's current power draw, and `processes` its processes.

    Raises:
        EnergyError: MX1402 if the sensor provides no reading.
    """

    def __init__(
        self,
        engine: EngineContext,
        config: HeatConfig,
        node: NodeConfig,
        model: EnergyModel,
        power_mw: Callable[[], int],
        *,
        processes: Callable[[], ProcessTable],
    ) -> None:
        self._processes = processes
        self._quota_ppm = PPM
        self._base_ppm = node.reserve_ppm
        self._engine = engine
        self._power_mw = power_mw
        cap_mw, idle_power_mw = node.power_mw, model.idle_power_mw
        busy_mw = idle_power_mw + node.cells * model.core_power_mw
        self._heat = NodeHeat(
            config,
            base_ppm=node.reserve_ppm,
            cap_mw=None if cap_mw is None else cap_mw - idle_power_mw,
            full_mw=busy_mw if cap_mw is None else min(busy_mw, cap_mw),
            idle_mw=idle_power_mw,
        )

    def price_message(self) -> Message:
        """Returns the message that applies the thermal price to a cell.

        Normally only processes with an explicit bid pay this price. In deterministic runs every
        process pays it, because the results of those runs must not change between releases.
        """
        op = "reserve" if self._engine.clock.is_virtual else "thermal_price"
        return {"op": op, "ppm": self._heat.reserve_ppm}

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Records the current CPU quota for `maxwell why`."""
        quota_ppm = self._base_ppm * PPM // self._heat.reserve_ppm
        processes, is_changed = self._processes(), quota_ppm != self._quota_ppm
        self._quota_ppm = quota_ppm
        for entry in processes if is_changed else map(processes.known.__getitem__, slots):
            entry.thermal_quota_ppm = quota_ppm

    def view(self) -> HeatView:
        """Returns the thermal metrics for the live table and Prometheus."""
        return self._heat.view()

    def on_epoch(self) -> None:
        """Reads the temperature sensor and applies the new minimum bid and power cap."""
        heat, engine = self._heat, self._engine
        now_ns = engine.clock.elapsed_ns
        change = heat.epoch(now_ns // 1_000_000, self._power_mw())
        if change.reserve_ppm is not None:
            engine.broadcast(self.price_message())
        engine.economy.set_cap(change.cap_ppm)
        if change.warning is not None:
            engine.journal.warn(now_ns, change.warning)
        if change.notable:
            engine.journal.event(
                "heat",
                now_ns,
                temperature_mc=change.temperature_mc,
                reserve_ppm=heat.reserve_ppm,
                cap_ppm=change.cap_ppm,
                simulated=heat.simulated,
                sensor=heat.sensor,
            )
