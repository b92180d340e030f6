"""Creates the processes and shared memory with which an engine runs and meters its jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.cells.pool import CellPool
from maxwell.engine.cells.shared_memory import create_slots
from maxwell.engine.drivers.wasm.calibration import energy_model
from maxwell.engine.drivers.wasm.module_compiler import ModuleCompiler

if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from pathlib import Path

    from maxwell._native import Slots
    from maxwell.config import NodeConfig
    from maxwell.energy import CpuTimes, EnergyModel
    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.energy_attribution import NodeEnergy
    from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
    from maxwell.runtimes.command.fork_client import ForkClient
    from maxwell.util.clock import Clock


class JobRuntime:
    """Runs jobs as Linux processes. A subclass can run them elsewhere under the same policies.

    Attributes:
        compiler_type: admits Wasm modules.
        read_cpu: returns the node's CPU times; None for those of this process and its children.
    """

    compiler_type: type[ModuleCompiler] = ModuleCompiler
    read_cpu: Callable[[], CpuTimes] | None = None

    def energy_model(
        self, config: NodeConfig, on_measure: Callable[[], None] | None
    ) -> EnergyModel:
        """Returns the machine's energy model. Calls `on_measure` if calibration is slow."""
        return energy_model(config, cells=config.cells, on_measure=on_measure)

    def create_slots(self, path: Path, capacity: int) -> Slots:
        """Creates the usage counters that the cells write."""
        return create_slots(path, capacity)

    def cell_pool(self, clock: RunClock, energy: NodeEnergy, config: NodeConfig) -> CellPool:
        """Returns the scheduler, which has not started yet."""
        if config.scheduler == "freezer":
            return CellPool(clock, energy)
        from maxwell.engine.kernel.pool import KernelCellPool

        return KernelCellPool(clock, energy, config)

    def fork_client(self, variables: Collection[str], usage_prefix: str) -> ForkClient:
        """Returns a source of supervisors; see `ForkClient`."""
        from maxwell.runtimes.command.fork_client import ForkClient

        return ForkClient(variables, usage_prefix=usage_prefix)

    def gateway_process(self, clock: Clock) -> GatewayProcess:
        """Returns the model gateway, which starts on demand."""
        from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess

        return GatewayProcess(clock)
