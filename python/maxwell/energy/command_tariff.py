"""Sets the power at which the CPU time of commands is billed, and describes the resulting bills.

With RAPL counters, each second's energy above idle is divided by the busy time of the whole host.
The result applies to CPU time from then on, so past charges never change. Without counters, and
during gaps in them, the energy model's constant applies.

A second with less than a quarter of a core in use leaves the power unchanged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.energy.core_power import default_core_power
from maxwell.energy.host_paths import HostPaths
from maxwell.energy.model import INTERVAL_PPM_MIN, EnergyBasis
from maxwell.units import format_power

if TYPE_CHECKING:
    from maxwell.energy.model import EnergyModel
    from maxwell.energy.node_meter import NodeReading

WINDOW_NS: Final = 1_000_000_000
BUSY_DIVISOR: Final = 4
"""A window counts if the host was busy for 1/N of it. Below that, the error of the idle power and
the 10 ms resolution of the busy time dominate.
"""


class _Mark(NamedTuple):
    reading: NodeReading
    busy_ns: int | None


class CommandTariff:
    """The current power of a busy core for commands.

    Args:
        model: the node's energy model.
        has_core_power: whether the user set `core_power`, which turns measurement off.
        has_idle_power: whether the user set `idle_power`. Measurement needs that or a calibration.
        host: locations of sysfs and procfs.

    Attributes:
        power_mw: the power for CPU time that is used from now on.
        is_measured: whether `power_mw` comes from the energy counters.
        constant_basis: the description of a bill that is charged at the model's constant.
    """

    def __init__(
        self,
        model: EnergyModel,
        *,
        has_core_power: bool,
        has_idle_power: bool,
        host: HostPaths | None = None,
    ) -> None:
        is_calibrated = model.provenance == "silicon"
        self._model = model
        self._host = HostPaths() if host is None else host
        self._can_measure = not has_core_power and (is_calibrated or has_idle_power)
        self._mark: _Mark | None = None
        self._due_ns = 0
        self.power_mw = model.core_power_mw
        self.is_measured = False
        if is_calibrated:
            origin = "calibrated against RAPL"
        else:
            origin = "set by core_power" if has_core_power else default_core_power().description
        self.constant_basis: Final = EnergyBasis(
            provenance="modelled",
            interval_ppm=model.relative_interval_ppm,
            method=f"CPU time at {format_power(model.core_power_mw)} per core ({origin})",
        )

    def is_due(self, now_ns: int) -> bool:
        """Returns whether it is time to call `update`."""
        return self._can_measure and now_ns >= self._due_ns

    def update(self, reading: NodeReading, now_ns: int) -> None:
        """Ends the current window with a reading that was taken just now."""
        self._due_ns = now_ns + WINDOW_NS
        before, mark = self._mark, _Mark(reading, self._host.busy_ns())
        self._mark = mark
        if before is None:
            return
        counted_uj = reading.counted_uj - before.reading.counted_uj
        has_gap = reading.gaps != before.reading.gaps or not counted_uj
        if has_gap or mark.busy_ns is None or before.busy_ns is None:
            self.power_mw, self.is_measured = self._model.core_power_mw, False
            return
        busy_ns = mark.busy_ns - before.busy_ns
        active_uj = counted_uj - (reading.idle_uj - before.reading.idle_uj)
        elapsed_ns = reading.elapsed_ns - before.reading.elapsed_ns
        if active_uj > 0 and busy_ns * BUSY_DIVISOR > elapsed_ns:
            # Rounds down to 1 mW; the remainder is unattributed energy.
            self.power_mw, self.is_measured = max(1, active_uj * 1_000_000 // busy_ns), True

    def basis(self, energy_uj: int, measured_uj: int) -> EnergyBasis:
        """Describes a bill of `energy_uj`, of which `measured_uj` was charged at measured power."""
        constant = self.constant_basis
        if not measured_uj:
            return constant
        rest_uj = energy_uj - measured_uj
        # The counters are better than this, but dividing their energy by CPU time adds an error.
        weighted = measured_uj * INTERVAL_PPM_MIN + rest_uj * constant.interval_ppm
        method = "RAPL energy above idle, divided by CPU time"
        if rest_uj:
            method = f"{100 * measured_uj // energy_uj} % {method}; the rest {constant.method}"
        return EnergyBasis(
            provenance="silicon" if measured_uj >= rest_uj else "modelled",
            interval_ppm=-(-weighted // energy_uj),
            method=method,
        )
