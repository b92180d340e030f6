"""Meters the node's total energy and attributes it to processes, idle and system use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.energy import (
    CpuMeter,
    CpuTimes,
    EnergyBasis,
    NodeMeter,
    attribute,
    unattributed_warning,
)
from maxwell.energy.command_tariff import CommandTariff
from maxwell.units import format_power

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import NodeConfig
    from maxwell.energy import EnergyModel, EnergySplit, NodeReading
    from maxwell.engine.core.clock import RunClock

TOLERANCE_NS: Final = 20_000_000
"""Unattributed CPU time tolerated per cell, to cover process startup and exit."""


class CellTotals(msgspec.Struct):
    """CPU time counters of one worker process (cell), summed across its restarts."""

    cpu_ns: int = 0
    startup_cpu_ns: int = 0
    slice_ns: int = 0
    overhead_ns: int = 0
    idle_ns: int = 0
    stolen_ns: int = 0
    slices: int = 0


class MeteredCell(Protocol):
    """The interface through which the energy meter reads a worker process's CPU time."""

    @property
    def pid(self) -> int: ...

    def totals(self) -> CellTotals: ...


def command_tariff(model: EnergyModel, node: NodeConfig) -> CommandTariff:
    return CommandTariff(
        model,
        has_core_power=node.core_power_mw is not None,
        has_idle_power=node.idle_power_mw is not None,
    )


class NodeEnergy:
    """Measures the node's energy and breaks it down by consumer.

    Args:
        learns_idle: whether the idle power was measured and may be revised downward.
        by_hour: whether provenance covers recent hours instead of the whole run.
        read_cpu: returns CPU times; by default, those of this process and all its children.
        warn: receives a warning when an energy counter fails.
    """

    def __init__(
        self,
        model: EnergyModel,
        clock: RunClock,
        *,
        learns_idle: bool = False,
        by_hour: bool = False,
        read_cpu: Callable[[], CpuTimes] | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        self._model = model
        self._cells: list[MeteredCell] = []
        self.gpu_uj = 0
        """The energy billed for GPUs. `split` includes it; `read`, which prices CPUs, does not."""
        self.shared_uj = 0
        """The energy of batches' shared processes, which `split` adds to that of the others."""
        self._is_virtual = clock.is_virtual
        self._cpu = CpuMeter()
        self._charged_uj: Callable[[], int] = int
        now_ns = (lambda: clock.elapsed_ns) if clock.is_virtual else clock.source.monotonic_ns
        read = self._virtual_cpu if clock.is_virtual else self._cpu
        self._meter = NodeMeter(
            model, now_ns, read_cpu or read, learns_idle=learns_idle, by_hour=by_hour, warn=warn
        )

    @property
    def idle_power_mw(self) -> int:
        return self._meter.idle_power_mw

    @property
    def module_basis(self) -> EnergyBasis:
        """How a Wasm module's energy is determined on a node that has energy counters."""
        model = self._model
        origin = "calibrated against RAPL" if model.provenance == "silicon" else "not measured"
        return EnergyBasis(
            provenance="modelled",
            interval_ppm=model.relative_interval_ppm,
            method=f"model with {format_power(model.core_power_mw)} per core ({origin})",
        )

    def _virtual_cpu(self) -> CpuTimes:
        return CpuTimes(cells_ns=sum(cell.totals().slice_ns for cell in self._cells))

    def watch_prover(self, cpu_ns: Callable[[], int], charged_uj: Callable[[], int]) -> None:
        """Counts the inference prover's energy as system overhead, except for the billed part.

        Args:
            cpu_ns: returns the running prover's CPU time.
            charged_uj: returns the energy billed for the prover's jobs.
        """
        self._cpu.watch_helper(cpu_ns)
        self._charged_uj = charged_uj

    def watch_trees(self, trees_ns: Callable[[], int], overhead_ns: Callable[[], int]) -> None:
        """Registers callbacks for the CPU time of commands and of their supervisors."""
        self._cpu.watch_trees(trees_ns, overhead_ns)

    def watch(self, cell: MeteredCell) -> None:
        """Starts metering the CPU time of a new worker process."""
        self._cells.append(cell)
        self._cpu.add_cell(cell.pid)

    def cell_exited(self, pid: int) -> None:
        """Records the final CPU time of an exited cell. Call this before reaping the cell."""
        self._cpu.remove_cell(pid)

    def cell_started(self, pid: int) -> None:
        """Starts metering the CPU time of a restarted worker process."""
        self._cpu.add_cell(pid)

    def read(self) -> NodeReading:
        return self._meter.read()

    def system_uj(self, reading: NodeReading) -> int:
        """Returns the overhead energy of the engine, its helpers and its cells, in µJ.

        Context-switch energy that was billed to processes is excluded. Cell overhead is measured in
        wall-clock time and capped at the cell's CPU time outside slices.
        """
        if self._is_virtual:
            return 0
        totals: list[CellTotals] = [cell.totals() for cell in self._cells]
        outside_ns = sum(
            min(total.overhead_ns, max(0, total.cpu_ns - total.slice_ns)) + total.startup_cpu_ns
            for total in totals
        )
        charged_pj = sum(total.slices for total in totals) * self._model.switch_pj
        outside_uj = max(0, self._model.cpu_energy_uj(outside_ns) - charged_pj // 1_000_000)
        prover_uj = self._charged_uj()
        own_uj = max(0, self._model.cpu_energy_uj(reading.system_cpu_ns) - prover_uj)
        return own_uj + outside_uj

    def warning(self, split: EnergySplit, *, provenance: str) -> str | None:
        """Returns a warning if too much energy is unattributed, allowing for cell overhead."""
        if abs(split.unattributed) < self._model.cpu_energy_uj(TOLERANCE_NS * len(self._cells)):
            return None
        return unattributed_warning(split, provenance=provenance)

    def split(self, reading: NodeReading, processes_uj: int) -> EnergySplit:
        """Splits a reading into process, idle, system and unattributed energy."""
        processes_uj += self.shared_uj
        system = self.system_uj(reading)
        if self._is_virtual:
            # There is no meter in virtual time, so the total is the sum of its parts.
            reading = msgspec.structs.replace(
                reading, metered_uj=processes_uj + reading.idle_uj + system
            )
        elif self.gpu_uj:
            reading = msgspec.structs.replace(reading, metered_uj=reading.metered_uj + self.gpu_uj)
        return attribute(reading, processes_uj, system)
