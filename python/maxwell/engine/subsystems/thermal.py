"""The thermal subsystem, which derives a reserve price and power cap from temperature."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.hooks import Subsystem
from maxwell.engine.subsystems.thermal_control import NodeHeat

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import HeatConfig, NodeConfig
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.hooks import EngineContext
    from maxwell.records.view import HeatView


class ThermalSubsystem(Subsystem):
    """Adjusts the auction reserve price and the minting cap from a temperature sensor.

    The `power_mw` callback returns the node's current power draw.

    Raises:
        EnergyError: MX1402 if the sensor provides no reading.
    """

    def __init__(
        self,
        host: EngineContext,
        config: HeatConfig,
        node: NodeConfig,
        model: EnergyModel,
        power_mw: Callable[[], int],
    ) -> None:
        self._host = host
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

    @property
    def reserve_ppm(self) -> int:
        """The lowest bid that the auctions currently accept."""
        return self._heat.reserve_ppm

    def view(self) -> HeatView:
        """Returns the thermal metrics for the live table and Prometheus."""
        return self._heat.view()

    def on_epoch(self) -> None:
        """Reads the sensor and applies the new reserve price and cap."""
        heat, host = self._heat, self._host
        now_ns = host.clock.elapsed_ns
        change = heat.epoch(now_ns // 1_000_000, self._power_mw())
        if change.reserve_ppm is not None:
            host.broadcast({"op": "reserve", "ppm": change.reserve_ppm})
        host.economy.set_cap(change.cap_ppm)
        if change.warning is not None:
            host.journal.warn(now_ns, change.warning)
        if change.notable:
            host.journal.event(
                "heat",
                now_ns,
                temperature_mc=change.temperature_mc,
                reserve_ppm=heat.reserve_ppm,
                cap_ppm=change.cap_ppm,
                simulated=heat.simulated,
                sensor=heat.sensor,
            )
