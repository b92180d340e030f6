"""The engine, which owns a node's processes, ledger and cells.

An event loop (the fleet runner or the daemon) waits for cell reports, passes them to the engine and
ends an epoch ten times a second. Most features are subsystems, called in a fixed order.
The order matters: thermal control sets prices before placement, requests are answered before
results are evaluated, receipts are signed after settlement, and metrics are published last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config import fleet_warnings
from maxwell.engine.cells.pool import GUESTS_PER_CELL_MAX, CellPool, cell_configs, derived_key
from maxwell.engine.core.driver import driver_name
from maxwell.engine.core.economy import Economy
from maxwell.engine.core.hooks import UsageStore
from maxwell.engine.core.job_limits import admit_credits, apply_limits
from maxwell.engine.core.power import NodeEnergy
from maxwell.engine.core.process import MOVED, ExitStatus, ProcessEntry
from maxwell.engine.core.process_table import ProcessTable
from maxwell.engine.core.protocol import Died, Output, Unknown
from maxwell.engine.core.workdir import WorkDir, child_environment
from maxwell.engine.drivers.wasm.calibration import run_model
from maxwell.engine.drivers.wasm.driver import WasmDriver
from maxwell.engine.placement import Placement
from maxwell.engine.subsystems.income import Income
from maxwell.engine.subsystems.information import Information
from maxwell.engine.subsystems.outbound import Requests
from maxwell.engine.subsystems.results import Results
from maxwell.engine.subsystems.stats import StatsSampler
from maxwell.errors import GuestError, InternalError
from maxwell.records.run import exit_event_fields
from maxwell.rent import RENT_PER_MIB, RENT_PER_PROCESS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import ExitStack
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.config import FleetConfig, ProcessConfig
    from maxwell.energy import NodeReading
    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.driver import Driver
    from maxwell.engine.core.hooks import Subsystem
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.protocol import CellEvent, EpochReport, Message
    from maxwell.engine.core.workload import Admitted
    from maxwell.engine.drivers.process.driver import ProcessDriver
    from maxwell.engine.drivers.process.model_calls import CommandCalls
    from maxwell.engine.drivers.process.result_socket import Reports
    from maxwell.engine.drivers.wasm.stdio import GuestStreams
    from maxwell.engine.subsystems.inference import Inferences
    from maxwell.engine.subsystems.stdin import Inputs
    from maxwell.engine.subsystems.thermal import ThermalSubsystem
    from maxwell.market.ledger import Ledger
    from maxwell.market.resolvers import Resolver
    from maxwell.records.states import Outcome

EPOCH_NS: Final = 100_000_000
LARGE_FLEET_SIZE: Final = 64
"""Above this many processes, settlement and metrics run once a second, not every epoch."""
LARGE_FLEET_SETTLE_EPOCHS: Final = 10


class RecoveredState(NamedTuple):
    """State recovered from the daemon's previous boot."""

    ledger: Ledger
    meters: Path
    """Location of the shared meter slots, chosen so that they survive a daemon restart."""
    last_pid: int


class Engine:
    """Initializes a node and manages the lifecycle of its processes.

    Args:
        stack: receives the cleanup callbacks; the event loop decides when to close it.
        fleet: the node configuration and the initial processes.
        journal: receives events, warnings and process output.
        resolvers: custom resolvers by reward name.
        streams: standard streams for a single-process run; None provides no input.
        give_up: returns whether the user has cancelled, to abort blocking waits.
        places: the daemon's limit on concurrent processes; None for a fleet run.
        past: recovered state; None for a fleet run or a ledger that is not persisted.

    Attributes:
        stopping: the shutdown reason, or None while the node is running.

    Raises:
        MaxwellError: the fleet cannot be run. No process has started.
    """

    def __init__(
        self,
        stack: ExitStack,
        fleet: FleetConfig,
        journal: Journal,
        *,
        clock: RunClock,
        resolvers: Mapping[str, Resolver] | None = None,
        streams: GuestStreams | None = None,
        give_up: Callable[[], bool] = bool,
        places: int | None = None,
        past: RecoveredState | None = None,
    ) -> None:
        self.config: Final = fleet.node
        config = fleet.node
        self._is_run = places is None
        self._fleet = fleet
        self.clock: Final = clock
        self.journal: Final = journal
        self.epoch = 0
        self.stopping: str | None = None
        self.model, idle_is_sure, learns_idle = run_model(config, journal)
        self.energy = NodeEnergy(
            self.model,
            virtual_ns=(lambda: clock.elapsed_ns) if clock.is_virtual else None,
            learns_idle=learns_idle,
            by_hour=not self._is_run,
        )
        self.economy = Economy(
            fleet,
            idle_power_mw=self.model.idle_power_mw,
            idle_is_sure=idle_is_sure,
            resolvers=resolvers,
            ledger=None if past is None else past.ledger,
        )
        self.commit: Callable[[], bool] = lambda: True
        """Persists the ledger. Returns whether it is durable, so external calls may proceed."""
        self.usage_store = UsageStore()
        self.thermal = self._make_thermal()
        requests = Requests(self, fleet)
        self._workdir = stack.enter_context(WorkDir(meters=None if past is None else past.meters))
        self.inferences = self._open_inferences(stack, give_up)
        self.inputs = None if self._is_run else self._open_inputs(stack)
        self.model_calls: CommandCalls | None = None
        self._result_sockets: Reports | None = None
        process_driver = self._open_process_driver(stack)
        wasm = WasmDriver(
            self, fleet, self._workdir, streams=streams, inputs=self.inputs, is_cancelled=give_up
        )
        stack.callback(wasm.close)
        self.drivers: dict[str, Driver] = {
            driver.name: driver for driver in (wasm, process_driver) if driver is not None
        }
        for driver in self.drivers.values():
            driver.probe()
        admitted = self.prepare(fleet.processes, fleet.base_dir)
        # A process that is placed again gets a new slot; slot 0 stays empty.
        capacity = 1 + 2 * (len(fleet.processes) if places is None else places)
        last_pid = 0 if past is None else past.last_pid
        self.processes = ProcessTable(self._workdir.slots, capacity, last_pid=last_pid)
        self._results = Results(self, self.processes)
        information = Information(
            self,
            self.processes,
            self._results,
            self._workdir.folder,
            reference=config.quality_bits_per_joule,
        )
        for process in fleet.processes:
            self.add(process, admitted[process.name])
        self.cell_pool = CellPool(clock, self.energy)
        stack.callback(self.cell_pool.close)
        self.placement = Placement(
            self,
            self.processes,
            self.cell_pool,
            config=config,
            horizon_uj=fleet.horizon_default_uj if self._is_run else None,
        )
        self.stats = StatsSampler(
            self,
            self.processes,
            self.energy,
            reserve_ppm=config.reserve_ppm,
            duration_ns=config.duration_ns,
            heat=None if self.thermal is None else self.thermal.view,
        )
        self.income = Income(self, self.processes, self.energy, accepts_jobs=not self._is_run)
        signing = None
        if journal.receipts is not None:
            from maxwell.engine.subsystems.receipts import Signing

            signing = Signing(self, self.processes, journal.receipts)
        subsystems = (
            self.thermal,
            self.placement,
            requests,
            self.inferences,
            *self.drivers.values(),
            self.model_calls,
            self._result_sockets,
            self.inputs,
            signing,
            information,
            self.income,
            self._results,
            self.stats,
        )
        self.subsystems: Final[tuple[Subsystem, ...]] = tuple(
            subsystem for subsystem in subsystems if subsystem is not None
        )
        self._subscribers: dict[type[CellEvent], list[Subsystem]] = {}
        for subsystem in self.subsystems:
            for kind in subsystem.event_types:
                self._subscribers.setdefault(kind, []).append(subsystem)
        self._start_cells(streams)
        clock.start()
        self.income.reading = self.energy.read()
        self.stats.begin(self.reading)

    @property
    def reading(self) -> NodeReading:
        """The latest reading of the node's energy meter."""
        return self.income.reading

    @property
    def compiled_folder(self) -> Path:
        """The directory from which cells load compiled modules."""
        return self._workdir.folder

    # Initialization.

    def _make_thermal(self) -> ThermalSubsystem | None:
        config = self._fleet.heat
        if config is None:
            return None
        from maxwell.engine.subsystems.thermal import ThermalSubsystem

        return ThermalSubsystem(
            self, config, self._fleet.node, self.model, power_mw=lambda: self.stats.power_mw
        )

    def _open_inferences(self, stack: ExitStack, give_up: Callable[[], bool]) -> Inferences | None:
        """Loads the fleet's models. The inference code is imported only if there are any."""
        if not self._fleet.models:
            return None
        from maxwell.engine.subsystems.inference import Inferences

        seed = self._fleet.node.seed
        inferences = Inferences(
            self,
            self._fleet,
            self.model,
            folder=self._workdir.folder / "models",
            environ=child_environment(),
            epoch_ns=EPOCH_NS,
            secret=(lambda purpose: derived_key(seed, purpose)) if self.clock.is_virtual else None,
            give_up=give_up,
        )
        stack.callback(inferences.close)
        self.energy.watch_prover(inferences.prover.cpu_ns, lambda: inferences.charged_uj)
        return inferences

    def _open_inputs(self, stack: ExitStack) -> Inputs:
        from maxwell.engine.subsystems.stdin import Inputs

        inputs = Inputs(self._workdir.folder)
        stack.callback(inputs.close)
        return inputs

    def _open_process_driver(self, stack: ExitStack) -> ProcessDriver | None:
        """Creates the process driver, unless this is a fleet run without commands."""
        if self._is_run and "process" not in map(driver_name, self._fleet.processes):
            return None
        from maxwell.engine.drivers.process.driver import ProcessDriver
        from maxwell.engine.drivers.process.model_calls import CommandCalls
        from maxwell.engine.drivers.process.result_socket import Reports

        self.model_calls = CommandCalls(
            self,
            has_budget=self.config.budget_uj is not None,
            mode="fleet" if self._is_run else "node",
        )
        stack.callback(self.model_calls.close)
        self._result_sockets = Reports(self, self._workdir.folder)
        stack.callback(self._result_sockets.close)
        commands = ProcessDriver(
            self,
            self.model,
            self._fleet.base_dir,
            inputs=self.inputs,
            calls=self.model_calls,
            reports=self._result_sockets,
        )
        stack.callback(commands.close)
        self.energy.watch_trees(lambda: commands.cpu_ns)
        return commands

    def driver_of(self, spec: ProcessConfig) -> Driver:
        return self.drivers[driver_name(spec)]

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, Admitted]:
        """Prepares each workload with its driver; see `Driver.prepare`."""
        admitted: dict[str, Admitted] = {}
        for name, driver in self.drivers.items():
            if group := [spec for spec in specs if driver_name(spec) == name]:
                admitted |= driver.prepare(group, base)
        return admitted

    def add(self, process: ProcessConfig, admitted: Admitted) -> ProcessEntry:
        """Registers an admitted process, to be placed on a cell at its start time.

        Raises:
            GuestError: MX1203 if its memory limit is below the module's initial memory.
        """
        check_memory(process, admitted)
        entry = ProcessEntry(self.processes.new_pid(), process, admitted)
        entry.registered_ns = entry.seen_ns = self.clock.elapsed_ns
        entry.warnings = self.driver_of(process).start_warnings(process)
        self.processes.add(entry)
        return entry

    def forget(self, entry: ProcessEntry) -> None:
        """Discards all state of an exited process."""
        for subsystem in self.subsystems:
            subsystem.forget(entry)
        if entry.placed:
            self.economy.forget(entry.pid)
        self.processes.forget(entry)

    def _start_cells(self, streams: GuestStreams | None) -> None:
        sources = [subsystem.poll_fd for subsystem in self.subsystems]
        if streams is not None:
            sources.append(streams.fileno())
        for source in sources:
            if source is not None:
                self.cell_pool.watch(source)
        configs = cell_configs(
            self._fleet.node,
            self.model,
            epoch_ns=EPOCH_NS,
            guests_max=1 + (len(self.processes.known) if self._is_run else GUESTS_PER_CELL_MAX),
            slots_path=self._workdir.slots,
            rent=(RENT_PER_PROCESS, RENT_PER_MIB),
            dozes=not self._is_run,
        )
        self.cell_pool.start(
            configs,
            child_environment(),
            stdin=None if streams is None else streams.relay,
            news=list if streams is None else streams.pending_messages,
        )

    def announce(self) -> None:
        """Opens the run's output files and logs the startup events."""
        for subsystem in self.subsystems:
            subsystem.before_start()
        self.journal.start()
        node = self._fleet.node
        self.journal.event(
            "run_started",
            0,
            schema="maxwell.events/1",
            seed=node.seed,
            cells=node.cells,
            deterministic=self.clock.is_virtual,
            fleet=[entry.name for entry in self.processes.known.values()],
        )
        for text in fleet_warnings(self._fleet):
            self.warn(text)
        for entry in self.processes.known.values():
            self.log_admitted(entry)
        for reward in self._fleet.rewards:
            if reward.cost_credits is not None:
                self.journal.event(
                    "priced",
                    0,
                    reward=reward.name,
                    cost_credits=reward.cost_credits,
                    pays_credits=reward.pays_credits,
                )
        for subsystem in self.subsystems:
            subsystem.on_start()
        self.journal.flush()
        if self.journal.receipts is not None:
            self.journal.receipts.open(self._fleet)

    def log_admitted(self, entry: ProcessEntry) -> None:
        """Logs the `admitted` event of a process."""
        info = entry.admitted.info
        self.journal.event(
            "admitted",
            self.clock.elapsed_ns,
            process=entry.name,
            module_digest=entry.admitted.digest,
            module_bytes=info.module_bytes,
            functions=info.functions,
            admission_credits=entry.admitted.admission_credits,
        )

    # Services for subsystems.

    def warn(self, text: str) -> None:
        """Records a warning for the run report."""
        self.journal.warn(self.clock.elapsed_ns, text)

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns the fields that subsystems add to a process's spawn message."""
        fields: Message = {}
        for subsystem in self.subsystems:
            fields |= subsystem.spawn_fields(entry)
        return fields

    def settle(self, entry: ProcessEntry) -> Slot:
        """Posts a live process's spending to the ledger and returns its meter slot."""
        slot = self.processes.slot(entry)
        if entry.is_alive:
            self.economy.ledger.settle(entry.pid, slot)
        return slot

    def fund(self, entry: ProcessEntry, credits: int) -> None:
        """Adds credits to a purse; deferred while the process is starting or migrating."""
        credits = admit_credits(self.economy.ledger, entry, credits)
        if entry.revoking or not entry.is_scheduled:
            entry.withheld_credits += credits
        else:
            self.send(entry, {"op": "fund", "pid": entry.pid, "credits": credits})

    def send(self, entry: ProcessEntry, message: Message) -> None:
        """Sends a message to a process's cell."""
        if entry.cell is not None:
            self.cell_pool.cells[entry.cell].queue(message)

    def broadcast(self, message: Message) -> None:
        """Sends a message to all cells."""
        self.cell_pool.broadcast(message)

    def send_signal(self, number: int) -> None:
        """Sends a signal to all cells and to the prover."""
        self.cell_pool.send_signal(number)
        if self.inferences is not None:
            self.inferences.prover.send_signal(number)

    # Event handling.

    def poll(self, timeout_s: float) -> None:
        """Waits for I/O, then handles cell reports, cell crashes and completed work.

        Messages to cells stay queued, so that the daemon can commit before it flushes them.
        """
        self.cell_pool.wait(timeout_s)
        self.clock.read()
        for cell in self.cell_pool:
            for report in cell.take_reports():
                self.handle_report(report)
            if not (cell.is_open or cell.given_up):
                self.handle_cell_crash(cell)
        self.poll_subsystems()

    def poll_subsystems(self) -> None:
        """Polls every subsystem for completed work."""
        for subsystem in self.subsystems:
            subsystem.poll()

    def handle_report(self, report: EpochReport) -> None:
        """Processes a cell's epoch report and dispatches its events."""
        if report.price_mean_ppm:
            self.stats.price_ppm = report.price_mean_ppm
        if report.slices:
            self.cell_pool.loads[report.cell] = report.rate_sum
        for event in report.events:
            self._handle_event(event)
        if report.runnable == 0 and not (self.clock.is_virtual or report.last or report.more):
            self.placement.steal_work(self.cell_pool.cells[report.cell])

    def _handle_event(self, event: CellEvent) -> None:
        if isinstance(event, Unknown):
            return  # the credits stayed in the lease and were refunded when it closed
        entry = self.processes.known.get(event.pid)
        if entry is None:
            if self._is_run:
                raise InternalError(f"a cell speaks of process {event.pid}")
            return  # the process has since been removed
        if entry.death is not None and not isinstance(event, Output):
            # The cell crashed before this event was read. The process's lease is already closed and
            # refunded.
            return
        if isinstance(event, Died):
            outcome: Outcome = event.outcome  # type: ignore[assignment]
            status = ExitStatus(
                outcome=outcome,
                reason=event.reason,
                exit_code=event.exit_code,
                unsupported=tuple(event.unsupported),
            )
            self.end(entry, status, event.t_ns)
            return
        self.dispatch(entry, event)

    def dispatch(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Dispatches a process event to the subsystems that subscribe to its type."""
        for subsystem in self._subscribers[type(event)]:
            subsystem.on_event(entry, event)

    # The end of an epoch.

    def end_epoch(self) -> None:
        """Starts pending processes, settles leases, pays rewards and publishes metrics."""
        self.epoch += 1
        for subsystem in self.subsystems:
            subsystem.on_epoch()
        counted = self.processes.known if self._is_run else self.processes.current
        if len(counted) > LARGE_FLEET_SIZE and self.epoch % LARGE_FLEET_SETTLE_EPOCHS:
            return
        self.settle_all()

    def settle_all(self) -> None:
        """Settles all leases, checks that credits are conserved and notifies subsystems."""
        slots = self.processes.slots()
        for pid, slot in slots.items():
            self.processes.known[pid].update_meter(self.clock.elapsed_ns, slot)
            self.economy.ledger.settle(pid, slot)
        self.economy.check(slots)
        for subsystem in self.subsystems:
            subsystem.on_settlement(slots)

    # Process exit and shutdown.

    def end(self, entry: ProcessEntry, status: ExitStatus, t_ns: int) -> None:
        """Records the exit of a process that has left its cell or never reached one."""
        if entry.death is not None:
            return
        if not entry.placed:
            entry.death = status
            self.processes.end(entry)
            fields = {"process": entry.name, "outcome": status.outcome, "reason": status.reason}
            self.journal.event("died", t_ns, **fields)
            return
        entry.update_meter(self.clock.elapsed_ns, self.processes.slot(entry))
        for subsystem in self.subsystems:
            subsystem.before_exit(entry)
        status = apply_limits(self.economy.ledger, entry, status)
        entry.returned_credits = self.close_lease(entry, status.outcome, t_ns)
        self.driver_of(entry.config).destroy(entry)
        entry.death = status
        entry.ended_ns = t_ns
        self.processes.end(entry)
        self.journal.end_output(t_ns, entry.name)
        self.journal.event("died", t_ns, **exit_event_fields(entry.record()))

    def close_lease(self, entry: ProcessEntry, ending: str, t_ns: int) -> int:
        """Closes a process's lease and returns the credits refunded to its account."""
        slot = self.processes.slot(entry)
        credits = self.economy.close(entry, slot)
        for subsystem in self.subsystems:
            subsystem.on_exit(entry, slot, ending, t_ns)
        if ending == MOVED:
            # A migrated process continues under a new pid.
            self.economy.forget(entry.pid)
        return credits

    def handle_cell_crash(self, cell: Cell) -> None:
        """Handles a cell crash: settles its started processes as `lost` and restarts it."""
        how = self.cell_pool.reap(cell)
        # Commands that are still starting will be sent to the replacement cell.
        lost = [
            entry for entry in self.processes if entry.cell == cell.number and entry.is_scheduled
        ]
        waiting = [
            entry
            for entry in lost
            if self.processes.slot(entry).state == 0 and entry.capabilities.movable
        ]
        names = [entry.name for entry in lost if entry not in waiting]
        now_ns = self.clock.elapsed_ns
        self.journal.event("cell_lost", now_ns, cell=cell.number, how=how, processes=names)
        self.warn(f"cell {cell.number} ended ({how}); its processes are lost")
        for entry in lost:
            if entry not in waiting:
                reason = f"its cell {cell.number} ended: {how}"
                self.end(entry, ExitStatus(outcome="lost", reason=reason), now_ns)
        if not self.cell_pool.restart(cell):
            self.warn(f"cell {cell.number} is given up")
            for entry in [e for e in self.processes if e.cell == cell.number]:
                reason = f"its cell {cell.number} is given up: {how}"
                self.end(entry, ExitStatus(outcome="lost", reason=reason), now_ns)
            return
        if self.thermal is not None:
            cell.queue({"op": "reserve", "ppm": self.thermal.reserve_ppm})
        self.journal.event("cell_restarted", now_ns, cell=cell.number)
        for entry in waiting:
            # The lease balance already includes credits withheld during migration.
            entry.revoking, entry.withheld_credits = False, 0
            self.placement.send(
                entry, self.economy.ledger.lease_balance(entry.pid) - entry.parked_credits, cell
            )

    def stop(self, outcome: Outcome, reason: str) -> None:
        """Stops all processes and performs the final settlement."""
        self.stopping = reason
        self.broadcast({"op": "stop", "outcome": outcome, "reason": reason})
        self.cell_pool.flush()
        for report in self.cell_pool.await_last():
            self.handle_report(report)
        for entry in list(self.processes.current.values()):
            if entry.is_alive:
                why = "its cell did not report its end"
                self.end(entry, ExitStatus(outcome="lost", reason=why), self.clock.elapsed_ns)
            else:
                entry.death = ExitStatus(outcome=outcome, reason=f"it had not started: {reason}")
        self.income.on_settlement({})
        self._results.on_settlement({})
        self.economy.check({})
        if not self.stats.is_shown:
            # Publish metrics once even if the run ended before its first settlement.
            self.stats.on_settlement({})


def check_memory(process: ProcessConfig, admitted: Admitted) -> None:
    """Checks that a process's memory limit covers its module's initial memory.

    Raises:
        GuestError: MX1203 if the limit is too low.
    """
    need = admitted.info.memory_bytes_min
    if need > process.memory_max_bytes:
        raise GuestError(
            f"process {process.name!r}: its module starts with {need:,} bytes of memory, "
            f"memory_max is {process.memory_max_bytes:,}",
            code="MX1203",
            hint="raise memory_max of the process",
        )
