"""Assembles the engine for a standalone command, without cells or the native extension.

It loads fewer features than `AuctionEngine`, to keep start-up short.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, cast

from maxwell.energy import EnergyModel, HostPaths
from maxwell.energy.sources.rapl import RaplSource
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.economy import Economy
from maxwell.engine.core.energy_attribution import NodeEnergy
from maxwell.engine.core.process_table import ProcessTable
from maxwell.engine.direct.single_command_scheduler import DirectScheduler
from maxwell.engine.direct.usage_counters import PRICE_PPM, LocalSlots
from maxwell.engine.drivers.process.direct_driver import DirectDriver
from maxwell.engine.drivers.process.launch_setup import needs_gateway
from maxwell.engine.engine import Engine
from maxwell.engine.subsystems.credit_distribution import DirectIncome
from maxwell.engine.subsystems.guest_api.listener import GuestListener
from maxwell.engine.subsystems.stats import StatsSampler
from maxwell.errors import EnergyError
from maxwell.runtimes.command.process_tree import parent_pid
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    import select
    from collections.abc import Callable
    from contextlib import ExitStack
    from pathlib import Path

    from maxwell.config import FleetConfig, NodeConfig
    from maxwell.energy import NodeReading
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.engine.drivers.process.direct_driver import DirectCommand
    from maxwell.engine.subsystems.gpu_assignment import GpuAssignment
    from maxwell.engine.subsystems.gpu_billing import GpuBilling
    from maxwell.engine.subsystems.guest_api.server import GuestServer
    from maxwell.engine.subsystems.listeners import JobListeners


class DirectEngine(Engine):
    """An engine that runs one command without an auction. Call `start` to execute the command.

    Args:
        stack: receives the cleanup callbacks.
        fleet: the result of `single_command`.
        command: the command's supervisor and environment.
        is_cancelled: returns whether the caller has cancelled, to end a wait for GPUs.

    Attributes:
        entry: the command.
        main_pid: the Linux PID of the command's main process.

    Raises:
        MaxwellError: the command cannot be run. It has not executed.
    """

    def __init__(
        self,
        stack: ExitStack,
        fleet: FleetConfig,
        journal: Journal,
        command: DirectCommand,
        is_cancelled: Callable[[], bool] = bool,
    ) -> None:
        super().__init__(fleet, journal, RunClock(SYSTEM_CLOCK), is_run=True)
        node, (spec,) = fleet.node, fleet.processes
        self.model = command_model(node)
        self.economy = Economy(fleet, idle_power_mw=0, has_rewards=False)
        self.direct: Final = DirectScheduler(self)
        self.scheduler = self.direct
        self.processes = ProcessTable(LocalSlots(self.direct.slot))
        calls = None
        if spec.models or needs_gateway(spec, command.environ):
            from maxwell.engine.drivers.model_calls.gateway_manager import GatewayManager
            from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess

            calls = GatewayManager(
                self,
                GatewayProcess(self.clock.source),
                lambda: self.processes,
                has_budget=node.budget_uj is not None,
                mode="command",
                find_transformer=self._find_transformer,
                standalone_cores=command.cores or len(os.sched_getaffinity(0)),
            )
            stack.callback(calls.close)
        guest_api = GuestListener(None, self._create_guest_server)
        stack.callback(guest_api.close)
        command = command._replace(
            environ={**command.environ, **guest_api.variables(command.environ)}
        )
        driver_type = DirectDriver
        if spec.vm:
            from maxwell.engine.drivers.vm.direct_driver import DirectVmDriver

            driver_type = DirectVmDriver
        self.driver: Final = driver_type(self, fleet, self.direct, command, calls)
        stack.callback(self.driver.close)
        self.drivers = {self.driver.name: self.driver}
        self.entry: Final = self.add(spec, self.prepare([spec], fleet.base_dir)[spec.name])
        self.gpus = self._assign_gpus(stack, is_cancelled) if spec.gpus else None
        self._listeners = self._open_listeners(stack) if spec.publish or spec.allow_hosts else None
        self.direct.place(self.entry)
        self.energy = NodeEnergy(
            self.model,
            self.clock,
            read_cpu=self.direct.cpu_times,
            warn=lambda text: self.journal.warn(self.clock.elapsed_ns, text),
        )
        self._income = DirectIncome(self, self.processes, self.energy, accepts_jobs=False)
        self._income.reading = self.energy.read()
        self.stats = StatsSampler(
            self,
            self.processes,
            self.energy,
            reserve_ppm=PRICE_PPM,
            duration_ns=node.duration_ns,
            heat=None,
        )
        self._gpu_billing = self._make_gpu_billing()
        # The gateway comes first: the driver's ceiling and final settlement depend on its charges.
        self._register(
            calls,
            guest_api,
            self._listeners,
            self.gpus,
            self._gpu_billing,
            self.driver,
            self._income,
            self._make_signing(),
            self.stats,
        )
        fields: Message = {}
        self.driver.start(self.entry, (), fields.update)
        self.main_pid: Final = cast("int", fields["main"])
        self.entry.launch.supervisor_pid = parent_pid(self.main_pid)

    def _assign_gpus(self, stack: ExitStack, is_cancelled: Callable[[], bool]) -> GpuAssignment:
        from maxwell.engine.subsystems.gpu_assignment import GpuAssignment

        gpus = GpuAssignment(self, is_run=True)
        stack.callback(gpus.close)
        gpus.wait(self.entry, is_cancelled)
        return gpus

    def _make_gpu_billing(self) -> GpuBilling | None:
        if self.gpus is None:
            return None
        from maxwell.engine.subsystems.gpu_billing import GpuBilling

        return GpuBilling(self, self.gpus.monitor, self.direct.withdraw)

    def _open_listeners(self, stack: ExitStack) -> JobListeners:
        from maxwell.engine.subsystems.listeners import JobListeners

        listeners = JobListeners(self)
        stack.callback(listeners.close)
        listeners.open(self.entry)
        return listeners

    def _find_transformer(self, entry: ProcessEntry, name: str) -> Path:
        from maxwell.proofs.model_store import ModelStore

        del entry
        return ModelStore().folder / next(m.digest for m in self._fleet.models if m.name == name)

    def _create_guest_server(self, epoll: select.epoll) -> GuestServer:
        from maxwell.engine.subsystems.guest_api.routes import Router
        from maxwell.engine.subsystems.guest_api.server import GuestServer

        return GuestServer(epoll, self.processes, Router(self))

    @property
    def reading(self) -> NodeReading:
        return self._income.reading

    def start(self) -> None:
        """Logs the startup events and lets the command execute."""
        entry = self.entry
        self.clock.start()
        self.announce()
        self.journal.event(
            "spawned",
            0,
            process=entry.name,
            account=entry.config.account,
            cell=entry.cell,
            funds_credits=entry.funds.full_credits,
            metered_by=entry.launch.metered_by,
        )
        if self._listeners is not None:
            self._listeners.announce(entry)
        self.journal.event("started", 0, process=entry.name)
        if self._gpu_billing is not None:
            self._gpu_billing.open(entry)
        self.journal.flush()
        self.driver.send_ceiling()

    def _handle_reports(self) -> None:
        """Does nothing: the supervisor's reports arrive through the driver."""


def command_model(node: NodeConfig) -> EnergyModel:
    """Returns the energy model for a command, which is metered by CPU time only.

    Calibration is skipped if the machine has no energy counter.
    """
    if node.core_power_mw is None:
        try:
            RaplSource(HostPaths(), lambda: 0)
        except EnergyError:
            pass
        else:
            from maxwell.engine.drivers.wasm.calibration import energy_model

            return energy_model(node, cells=node.cells)
    return EnergyModel.modelled(node.core_power_mw, node.idle_power_mw, cells=node.cells)
