"""Thermal control for one node: raises the minimum bid and slows credit issuance when hot.

Every 100 ms, `Guard` predicts the temperature three seconds ahead and limits the share of the power
cap that is issued as credits. Twice a second, `PriceLaw` converts the predicted temperature to the
auction's minimum bid (reserve price). With no peers to compare against, only this node's
temperature affects the price. Only processes with an explicit bid pay that price. Processes that
bid automatically are throttled by the cells instead (`crates/kernel/src/scheduler/throttle.rs`).

After a sensor failure (`blind`), the cap falls to 30%, pricing assumes a temperature at least 80%
of the way from `reference_c` to `trip_c`, and an event is logged. Until a CPU sensor is found, and
with `log_only`, the price and the cap keep their configured values.

With `sensor = "simulated"`, the metered power drives a two-node resistor-capacitor thermal model,
and the output is labelled as simulated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.heat.counters import HeatCounters
from maxwell.heat.host_sensors import usable
from maxwell.heat.overheat_state_machine import DistressStateMachine
from maxwell.heat.price import PriceLaw, target_ln_price
from maxwell.heat.sensor_health import STUCK, SensorHealth
from maxwell.heat.settings_scaling import sensor_settings
from maxwell.heat.temperature_filter import ThermalEstimate
from maxwell.heat.thermometer import TemperatureSource
from maxwell.heat.throttle import Guard
from maxwell.market.thermal_reserve_price import ThermalReserve
from maxwell.records.heat_view import HeatView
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
BLIND_CAP_PPM: Final = 300_000
BLIND_FALL_PPM: Final = 20_000
"""Cap reduction per epoch after a sensor failure, equal to 20% per second."""
BLIND_H: Final = 0.8  # The least heat that pricing assumes after a sensor failure; see `_heat`.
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
    """Whether to log an event: a change in reserve, cap, alarm, sensor or sensor health."""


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
        self._log_only = config.log_only
        self._base_ppm = base_ppm
        self._source = TemperatureSource(config, read, idle_mw=idle_mw, full_mw=full_mw)
        self._inlet_c = float(config.inlet_c)
        self._settings = settings = msgspec.structs.replace(
            sensor_settings(config), resistance_k_per_w=RESISTANCE_K_PER_W
        )
        self._max_w = max(1.0, (cap_mw or PPM) / 1_000)
        self._estimate = ThermalEstimate(settings, HeatCounters())
        self._law = PriceLaw(settings)
        self._guard = Guard(settings.trip_c, self._max_w, is_modelled=settings.is_modelled)
        self._alarms = DistressStateMachine(settings)
        self._health = SensorHealth()
        self._reserve = ThermalReserve(base_ppm)
        self._epoch = 0
        self._cap_ppm = PPM
        self._logged_cap_ppm = PPM
        self._logged_status: tuple[str | None, str] = (None, "")
        self._warning: str | None = None

    def view(self) -> HeatView:
        """Returns the thermal metrics for status views and Prometheus."""
        share_ppm = self._base_ppm * PPM // self._reserve.ppm
        return HeatView(
            temperature_mc=self._shown_mc(self._estimate.t_c),
            predicted_mc=self._shown_mc(self._estimate.t_hat_c),
            reserve_ppm=self.reserve_ppm,
            cap_ppm=self.cap_ppm,
            simulated=self.simulated,
            sensor=self.sensor,
            trip_mc=self._shown_mc(self._settings.trip_c),
            alarm=self.alarm,
            warning=self._warning,
            log_only=self._log_only,
            proposed_share_ppm=share_ppm if self._log_only else None,
            proposed_cap_ppm=self._cap_ppm if self._log_only else None,
        )

    def _shown_mc(self, t_c: float) -> int | None:
        if self.blind or not (self._estimate.ready or self.simulated):
            return None
        return round((t_c + self._source.offset_k) * 1_000)

    @property
    def sensor(self) -> str | None:
        """The hardware sensor's name, or None if there is none."""
        return self._source.name

    @property
    def blind(self) -> bool:
        """Whether the sensor has failed. A CPU's own may only seem stuck, as the CPU throttles."""
        failure = self._health.failure
        return bool(failure) and not (failure == STUCK and self._source.has_cpu_driver)

    @property
    def alarm(self) -> str:
        """The reason for which a cluster would evacuate this node, if its sensor is real."""
        return "" if self.simulated or self.blind else self._alarms.distress_reason(self._estimate)

    @property
    def reserve_ppm(self) -> int:
        """The lowest bid that the auction currently accepts."""
        return self._base_ppm if self._log_only else self._reserve.ppm

    @property
    def cap_ppm(self) -> int:
        """The fraction of the power cap that is currently issued as credits."""
        return PPM if self._log_only else self._cap_ppm

    def epoch(self, now_ms: int, power_mw: int) -> HeatChange:
        """Reads the sensor and updates the minimum bid and power cap. Called every 100 ms."""
        power_w = max(0, power_mw) / 1_000
        t_c = self._source.read(now_ms, power_w)
        if self._source.has_load_risen(now_ms):
            self._estimate.expect_rise(now_ms)
        warning = self._check_sensor(now_ms, t_c, power_w)
        if self.blind:
            self._cap_ppm = max(min(self._cap_ppm, BLIND_CAP_PPM), self._cap_ppm - BLIND_FALL_PPM)
        elif usable(t_c):
            # The guard starts from actual power, which may be far below the configured cap.
            cap_w = self._guard.step(now_ms, t_c, min(power_w, self._max_w))
            self._cap_ppm = min(PPM, int(cap_w / self._max_w * PPM))
        reserve = None
        is_first_reading = not self._estimate.ready and usable(t_c)
        if self._epoch % EPOCHS_PER_READING == 0 or is_first_reading:
            reserve = self._reserve.update(self._price(now_ms, t_c, power_w))
        self._epoch += 1
        moved = abs(self._cap_ppm - self._logged_cap_ppm) >= CAP_STEP_PPM or (
            self._cap_ppm == PPM and self._logged_cap_ppm != PPM
        )
        status = (self.sensor, self.alarm)
        notable = status != self._logged_status or moved or reserve is not None or bool(warning)
        if notable:
            self._logged_cap_ppm, self._logged_status = self._cap_ppm, status
        shown = self._shown_mc(self._estimate.t_hat_c)
        return HeatChange(
            None if self._log_only else reserve, self.cap_ppm, shown, warning, notable
        )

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
        return self._law.step(dt_s, h, h)  # The node's own heat stands in for that of its peers.

    def _heat(self, t_c: float) -> float:
        """Returns `h`: 0 at `reference_c`, 1 at `trip_c`, and at most 2."""
        settings = self._settings
        h = (t_c - settings.reference_c) / (settings.trip_c - settings.reference_c)
        return min(max(h, 0.0), 2.0)

    def _check_sensor(self, now_ms: int, t_c: float, power_w: float) -> str | None:
        """Checks sensor health and returns a warning if it changed."""
        was_blind, previous = self.blind, self._warning
        if not self._source.is_missing:
            self._health.update(now_ms, t_c, power_w)
        if self.blind:
            verb = "would use" if self._log_only else "using"
            self._warning = (
                f"the temperature sensor {self._health.failure}; "
                f"{verb} the fail-safe power cap and prices"
            )
        else:
            self._warning = self._source.warning
            if self._health.failure:
                self._warning = (
                    f"temperature sensor {self.sensor} may be stuck: its reading is constant "
                    "while the power changes"
                )
            if was_blind:
                # Let the guard restore the cap gradually.
                self._guard.cap_w = self._cap_ppm * self._max_w / PPM
                return "the temperature sensor is usable again"
        return None if self._warning == previous else self._warning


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
            entry.bid.thermal_quota_ppm = quota_ppm

    def view(self) -> HeatView:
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
                **_optional_fields(heat.view()),
            )


def _optional_fields(view: HeatView) -> dict[str, object]:
    """Returns the event fields that ordinary deterministic runs omit, so that their logs match."""
    fields: dict[str, object] = {}
    if not view.simulated:
        fields |= {"trip_mc": view.trip_mc, "alarm": view.alarm}
    if view.log_only:
        fields |= {
            "log_only": True,
            "proposed_share_ppm": view.proposed_share_ppm,
            "proposed_cap_ppm": view.proposed_cap_ppm,
        }
    return fields
