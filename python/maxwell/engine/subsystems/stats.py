"""Samples the node's price, power, energy, credit and process metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.energy import NO_ENERGY
from maxwell.engine.core.process_reports import process_view
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.records.status_snapshot import NodeView

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell._native import Slot
    from maxwell.energy import NodeReading
    from maxwell.engine.core.energy_attribution import NodeEnergy
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.records.heat_view import HeatView


GPU_WINDOW_NS: Final = 1_000_000_000
"""GPU power is averaged over this long, because one epoch can have no reading or two."""
IDLE_POLL_NS: Final = 5_000_000_000
"""Meter polling interval on an idle node. Some hardware counters wrap around in 40 s."""


class StatsSampler(Subsystem):
    """Publishes the node's metrics each time spending is recorded in the ledger.

    Args:
        reserve_ppm: the price to report before the first slice.
        duration_ns: the run's time limit, if any.
        heat: returns the thermal metrics; None without a sensor.
        has_views: whether to publish every process's state. The daemon reads it on request instead.

    Attributes:
        slice_price_ppm: the mean price of recent slices.
        power_mw: the mean power over the last epoch.
        cpu_power_mw: the same without GPUs.
        metered_uj: the node's energy at the last settlement.
        setup: the energy used during startup.
        setup_ns: the duration of startup.
    """

    def __init__(
        self,
        engine: EngineContext,
        processes: ProcessTable,
        energy: NodeEnergy,
        *,
        reserve_ppm: int,
        duration_ns: int | None,
        heat: Callable[[], HeatView] | None,
        has_views: bool = True,
    ) -> None:
        self._has_views = has_views
        self._engine = engine
        self._processes = processes
        self._energy = energy
        self._duration_ns = duration_ns
        self._heat = heat
        self._last_power = (0, 0)  # The metered µJ and the time of the last `_update_power`.
        self.slice_price_ppm = reserve_ppm
        self.power_mw = 0
        self.cpu_power_mw = 0
        self._last_gpu_uj = self._gpu_mw = 0
        self._gpu_window = (0, 0)  # The GPUs' µJ and the time at which their window began.
        self.metered_uj = 0
        self.has_published = False
        self.setup = NO_ENERGY
        self.setup_ns = 0

    @property
    def price_ppm(self) -> int:
        """The node's price, including the thermal surcharge so that placement avoids hot nodes."""
        if self._heat is None or self._engine.clock.is_virtual:
            return self.slice_price_ppm
        return max(self.slice_price_ppm, self._heat().reserve_ppm)

    def set_baseline(self, reading: NodeReading) -> None:
        """Records the baseline meter reading at the end of startup.

        Startup energy counts toward the run's total, but not toward the first epoch's power.
        """
        self._last_power = (reading.metered_uj, 0)
        if not self._engine.clock.is_virtual:
            self.setup = self._energy.split(reading, 0)
            self.setup_ns = reading.elapsed_ns

    def poll(self) -> None:
        """Reads the energy meter periodically on an idle node, so no counter wrap is missed."""
        clock = self._engine.clock
        if self._processes.current or clock.is_virtual:
            return
        if clock.elapsed_ns - self._last_power[1] >= IDLE_POLL_NS:
            self._update_power(self._energy.read().metered_uj + self._energy.gpu_uj)

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Publishes a metrics snapshot and logs a `sample` event."""
        engine, clock = self._engine, self._engine.clock
        if not self._has_views:
            self.metered_uj = engine.reading.metered_uj + self._energy.gpu_uj
            self._update_power(self.metered_uj)
            return
        split = self._energy.split(self._energy.read(), self._processes.processes_uj)
        self.metered_uj = split.metered
        self._update_power(split.metered)
        views = tuple(process_view(entry) for entry in self._processes.by_name.values())
        engine.journal.view(
            NodeView(
                elapsed_ns=clock.run_ns,
                duration_ns=self._duration_ns,
                price_ppm=self.price_ppm,
                power_mw=self.power_mw,
                energy=split,
                setup=self.setup,
                setup_ns=self.setup_ns,
                credits=engine.economy.totals(slots),
                processes=views,
                heat=None if self._heat is None else self._heat(),
            )
        )
        self.has_published = True
        engine.journal.event(
            "sample",
            clock.elapsed_ns,
            price_ppm=self.price_ppm,
            power_mw=self.power_mw,
            processes=[
                [v.name, v.state, v.bid_ppm, v.price_ppm, v.balance_credits, v.energy_uj]
                for v in views
                if v.state not in {"dead", "pending"}
            ],
        )

    def _update_power(self, metered_uj: int) -> None:
        before_uj, before_ns = self._last_power
        now_ns = self._engine.clock.elapsed_ns
        interval_ns = now_ns - before_ns
        if interval_ns > 0:
            self._last_power = (metered_uj, now_ns)
            gpu_uj, self._last_gpu_uj = self._energy.gpu_uj - self._last_gpu_uj, self._energy.gpu_uj
            self.cpu_power_mw = (metered_uj - before_uj - gpu_uj) * 1_000_000 // interval_ns
            start_uj, start_ns = self._gpu_window
            if now_ns - start_ns >= GPU_WINDOW_NS:
                self._gpu_mw = (self._last_gpu_uj - start_uj) * 1_000_000 // (now_ns - start_ns)
                self._gpu_window = (self._last_gpu_uj, now_ns)
            self.power_mw = self.cpu_power_mw + self._gpu_mw
