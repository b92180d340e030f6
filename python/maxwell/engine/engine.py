"""The engine: the process lifecycle that every mode shares.

An event loop calls `poll`, and an epoch ends ten times a second. Drivers run the workloads, a
scheduler grants and charges CPU time, and other features are subsystems. `AuctionEngine` assembles
these for fleets and the daemon, and `DirectEngine` for a standalone command. Keep this module's
imports small: they count toward the start-up time of `maxwell run -- COMMAND`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.core.clock import LARGE_FLEET_SETTLE_EPOCHS, LARGE_FLEET_SIZE
from maxwell.engine.core.driver import driver_name
from maxwell.engine.core.job import NEW_JOB, Job
from maxwell.engine.core.judged_exits import apply_judge
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_state import MOVED, TREND_NS, ProcessEntry
from maxwell.engine.core.spending_limits import apply_limits
from maxwell.engine.core.start_gate import StartGate
from maxwell.engine.core.subsystem_interface import Subsystem, UsageStore
from maxwell.engine.core.working_balance import WorkingBalance, working_balance
from maxwell.errors import GuestError
from maxwell.records.run_metrics import exit_event_fields

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.config import FleetConfig, JobRequest, ProcessConfig
    from maxwell.energy import EnergyModel, NodeReading
    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.driver import Driver
    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.energy_attribution import NodeEnergy
    from maxwell.engine.core.idle_jobs import IdleJobs
    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.scheduler_interface import Scheduler
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.engine.subsystems.stats import StatsSampler
    from maxwell.records.exit_status import ExitStatus

URGENT_TOP_UP_NS: Final = 300_000_000
"""Settlement interval of a large node while a balance is low and may pay only a second of rent."""
RECOUNT_EPOCHS: Final = 600
"""Interval between recounts of every ledger balance while settlements skip idle jobs."""
_FREQUENT_HOOKS: Final = ("poll", "spawn_fields", "before_exit", "on_exit", "forget")
"""The hooks that run for each job or more often, and only on the subsystems that override them."""


class Engine(ABC):
    """Registers, funds, bills and stops processes. Implements `EngineContext`.

    A subclass only assembles the components below, then calls `_register`.

    A process enters by `add`, is funded and started by the subclass, and is settled in `end_epoch`.
    `end` fixes its exit status and refunds its balance, and `forget` later discards it.

    Args:
        fleet: the node configuration and the initial processes.
        is_run: whether the set of processes is fixed, unlike the daemon's.

    Attributes:
        stopping: the status that a shutdown gives to processes; None while the node is running.
    """

    model: EnergyModel
    energy: NodeEnergy
    economy: Economy
    processes: ProcessTable
    scheduler: Scheduler
    drivers: dict[str, Driver]
    stats: StatsSampler

    def __init__(
        self, fleet: FleetConfig, journal: Journal, clock: RunClock, *, is_run: bool
    ) -> None:
        self.config: Final = fleet.node
        self._is_run = is_run
        self._fleet = fleet
        self.clock: Final = clock
        self.journal: Final = journal
        self.epoch = 0
        self.stopping: ExitStatus | None = None
        self.commit: Callable[[], bool] = lambda: True
        """A callback that persists the ledger. Paid external calls wait until it returns True."""
        self.start_gate: Final = StartGate()
        self.usage_store = UsageStore()
        self.extend_launch: Callable[[ProcessEntry, ProcessConfig], ProcessConfig] | None = None
        self.subsystems: tuple[Subsystem, ...] = ()
        self._overriding: dict[str, list[Subsystem]] = {hook: [] for hook in _FREQUENT_HOOKS}
        self._subscribers: dict[type[CellEvent], list[Subsystem]] = {}
        self._config_warnings: Sequence[str] = ()
        self._idle_jobs: IdleJobs | None = None
        self._settled_ns = 0

    @property
    @abstractmethod
    def reading(self) -> NodeReading:
        """The latest reading of the node's energy meter."""

    def _register(self, *subsystems: Subsystem | None) -> None:
        """Sets the subsystems in the order in which their hooks run, skipping None."""
        self.subsystems = tuple(subsystem for subsystem in subsystems if subsystem is not None)
        for subsystem in self.subsystems:
            for hook, overriding in self._overriding.items():
                if getattr(type(subsystem), hook) is not getattr(Subsystem, hook):
                    overriding.append(subsystem)
            for kind in subsystem.event_types:
                self._subscribers.setdefault(kind, []).append(subsystem)
            if subsystem.poll_fd is not None:
                self.scheduler.watch(subsystem.poll_fd)

    def _make_signing(self) -> Subsystem | None:
        if self.journal.receipts is None:
            return None
        from maxwell.engine.subsystems.receipts import ReceiptSubsystem

        return ReceiptSubsystem(self, self.processes, self.journal.receipts)

    def driver_of(self, spec: ProcessConfig) -> Driver:
        return self.drivers[driver_name(spec)]

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        """Prepares each workload with its driver; see `Driver.prepare`."""
        admitted: dict[str, PreparedWorkload] = {}
        for name, driver in self.drivers.items():
            if group := [spec for spec in specs if driver_name(spec) == name]:
                admitted |= driver.prepare(group, base)
        return admitted

    def add(
        self,
        process: ProcessConfig,
        admitted: PreparedWorkload,
        job: Job = NEW_JOB,
        *,
        number: int = 0,
    ) -> ProcessEntry:
        """Registers a validated process. It is assigned to a worker at its start time.

        `job` is what the job's earlier processes have left, and `number` is that of a forgotten
        process that this one continues.

        Raises:
            GuestError: MX1203 if its memory limit is below the module's initial memory.
        """
        check_memory(process, admitted)
        if not job.registered_s:
            job = replace(job, registered_s=self.clock.source.wall_s())
        entry = ProcessEntry(self.processes.new_pid(), process, admitted, job)
        entry.number = number or entry.pid
        entry.launch.extend_config = self.extend_launch
        entry.funds.working_balance = self._working_balance(process, admitted)
        self.driver_of(process).register(entry)
        entry.registered_ns = entry.seen_ns = self.clock.elapsed_ns
        if self._is_run or not process.batch:  # A daemon checks a batch once, on submission.
            entry.warnings = self.driver_of(process).start_warnings(process)
        self.processes.add(entry)
        return entry

    def _working_balance(
        self, process: ProcessConfig, admitted: PreparedWorkload | None
    ) -> WorkingBalance | None:
        if self._is_run:
            return None  # A run mints the funds of its processes, so that none waits.
        power_mw = self.model.core_power_mw
        return working_balance(
            process, admitted, self.economy, cells=self.config.cells, core_power_mw=power_mw
        )

    def start_credits(
        self, process: ProcessConfig, admitted: PreparedWorkload | None = None
    ) -> int:
        """Returns the least that an account needs to start a job that has not been added yet."""
        sizes = self._working_balance(process, admitted)
        return process.funds_uj if sizes is None else min(process.funds_uj, sizes.needed())

    def forget(self, entry: ProcessEntry) -> None:
        """Discards all state of an exited process."""
        for subsystem in self._overriding["forget"]:
            subsystem.forget(entry)
        if entry.placed:
            self.economy.forget(entry.pid)
        self.processes.forget(entry)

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
        self.journal.open_awaited_transcripts()
        for text in self._config_warnings:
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
        info = entry.admitted.info
        self.journal.event(
            "admitted",
            self.clock.elapsed_ns,
            process=entry.name,
            module_digest=entry.admitted.digest,
            module_bytes=info.module_bytes,
            functions=info.functions,
            admission_credits=entry.admitted.admission_credits,
            **({} if entry.vm is None else {"vm": entry.vm.backend}),
        )

    # Services for subsystems.

    def warn(self, text: str) -> None:
        self.journal.warn(self.clock.elapsed_ns, text)

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        fields: Message = {}
        for subsystem in self._overriding["spawn_fields"]:
            fields |= subsystem.spawn_fields(entry)
        return fields

    def settle(self, entry: ProcessEntry) -> Slot:
        """Records a live process's spending in the ledger and returns its usage counters."""
        slot = self.processes.slot(entry)
        if entry.is_alive:
            self.economy.ledger.settle(entry.pid, slot)
            self.processes.wake(entry)
        return slot

    def read_meter(self, entry: ProcessEntry) -> Slot:
        """Returns a process's usage counters, without recording them."""
        return self.processes.slot(entry)

    def wake(self, entry: ProcessEntry) -> None:
        """Includes a process in the next settlement, after a change that its meter may not show."""
        self.processes.wake(entry)

    def refresh(self, entry: ProcessEntry) -> ProcessEntry:
        """Updates the usage that an idle or pending process displays, and returns the process."""
        now_ns = self.clock.elapsed_ns
        if entry.exit_status is None and entry.slot is None:
            entry.seen_ns = now_ns
        elif entry.is_alive and now_ns - entry.seen_ns > TREND_NS:
            entry.update_meter(now_ns, self.processes.slot(entry))
        return entry

    def fund(self, entry: ProcessEntry, credits: int) -> None:
        """Adds credits to a process's balance, deferred if the process is starting or moving."""
        credits = entry.funds.admit_credits(self.economy.ledger, credits)
        if entry.revoking or not entry.is_scheduled:
            entry.funds.withhold(credits)
        else:
            self.send(entry, {"op": "fund", "pid": entry.pid, "credits": credits})

    def send(self, entry: ProcessEntry, message: Message) -> None:
        if entry.cell is not None:
            self.scheduler.send(entry.cell, message)
            self.processes.wake(entry)

    def broadcast(self, message: Message) -> None:
        self.scheduler.broadcast(message)

    # Event handling.

    def poll(self, timeout_s: float | None) -> None:
        """Waits for I/O, then handles reports and completed work.

        Messages to cells stay queued, so that the daemon can commit before it flushes them.
        """
        self.wait(timeout_s)
        self.handle_input()

    def wait(self, timeout_s: float | None) -> None:
        """The first half of `poll`."""
        self.scheduler.wait(timeout_s)
        self.clock.read()

    def handle_input(self) -> None:
        """The second half of `poll`."""
        self._handle_reports()
        self.poll_subsystems()

    def poll_subsystems(self) -> None:
        for subsystem in self._overriding["poll"]:
            subsystem.poll()

    @abstractmethod
    def _handle_reports(self) -> None:
        """Handles the worker status reports received during the last `Scheduler.wait`."""

    def dispatch(self, entry: ProcessEntry, event: CellEvent) -> None:
        for subsystem in self._subscribers[type(event)]:
            subsystem.on_event(entry, event)

    # The end of an epoch.

    def end_epoch(self) -> None:
        """Runs the epoch's hooks, and then settles: always once a second, and earlier if needed.

        A daemon skips its *idle* jobs, which only pay rent, and settles the *awake* ones. Receipts
        need current figures of every job, so all are settled when receipts are due.
        """
        self.epoch += 1
        for subsystem in self.subsystems:
            subsystem.on_epoch()
        is_regular = self.epoch % LARGE_FLEET_SETTLE_EPOCHS == 0
        if not (is_regular or self._needs_early_settlement()):
            return
        receipts = self.journal.receipts
        if self._idle_jobs is None or (receipts and receipts.is_due(self.processes.live_count)):
            self.settle_all()
            return
        if is_regular:
            self._idle_jobs.wake_changed()
            self._idle_jobs.sweep()
        self._settle_awake()

    def _needs_early_settlement(self) -> bool:
        """A small node settles in every epoch unless all jobs idle; a large one only if it must."""
        processes = self.processes
        if len(processes.known if self._is_run else processes.current) > LARGE_FLEET_SIZE:
            return self._is_top_up_urgent()
        if self._idle_jobs is None:
            return True
        self._idle_jobs.wake_changed()
        is_all_idle = processes.idle and not processes.awake
        return not is_all_idle or self._fleet.heat is not None  # Heat control reads power.

    def _is_top_up_urgent(self) -> bool:
        """Returns whether a process could run short before the next regular settlement."""
        if self.clock.is_virtual:  # Released runs must replay exactly.
            return False
        if self.clock.elapsed_ns - self._settled_ns < URGENT_TOP_UP_NS:
            return False
        if self._idle_jobs is not None:
            self._idle_jobs.wake_changed()
        processes = self.processes
        return any(
            entry.is_scheduled and entry.funds.needs_refill(processes.slot(entry))
            for entry in processes.awake.values()
        )

    def settle_all(self) -> None:
        """Records all spending, checks that the ledger balances and notifies the subsystems."""
        for entry in list(self.processes.idle.values()):
            self.processes.wake(entry)
        self._settle_awake()

    def _settle_awake(self) -> None:
        self._settled_ns = self.clock.elapsed_ns
        slots = self.processes.slots()
        for pid, slot in slots.items():
            self.processes.known[pid].update_meter(self.clock.elapsed_ns, slot)
            self.economy.ledger.settle(pid, slot)
        recounts = not self.processes.idle or self.epoch % RECOUNT_EPOCHS == 0
        self.economy.check(slots, recounts=recounts)
        for subsystem in self.subsystems:
            subsystem.on_settlement(slots)
        if self._idle_jobs is not None:
            self._idle_jobs.rest(slots)

    # Process exit and shutdown.

    def end(self, entry: ProcessEntry, status: ExitStatus, t_ns: int) -> None:
        """Records a process's exit. The process must not be running on a worker.

        Once subsystems have billed what is pending, a spending limit, the driver and the rules for
        judges may each replace `status`, in that order.
        """
        if entry.exit_status is not None:
            return
        if not entry.placed:
            status = apply_judge(entry, status, self.stopping)
            entry.exit_status, entry.seen_ns = status, self.clock.elapsed_ns
            self.processes.end(entry)
            if entry.job.is_judge:  # It has its command's output.
                self.journal.end_output(t_ns, entry.name)
            fields = {"outcome": status.outcome, "cause": status.cause, "reason": status.reason}
            self.journal.event("died", t_ns, process=entry.name, **fields)
            return
        entry.update_meter(self.clock.elapsed_ns, self.processes.slot(entry))
        for subsystem in self._overriding["before_exit"]:
            subsystem.before_exit(entry)
        status = apply_limits(self.economy.ledger, entry, status)
        status = self.driver_of(entry.config).final_status(entry, status)
        status = apply_judge(entry, status, self.stopping)
        entry.funds.returned_credits = self.close_lease(entry, status.outcome, t_ns)
        self.driver_of(entry.config).destroy(entry)
        entry.exit_status = status
        entry.ended_ns = t_ns
        self.processes.end(entry)
        self.journal.end_output(t_ns, entry.name)
        self.journal.event("died", t_ns, **exit_event_fields(process_record(entry)))

    def close_lease(self, entry: ProcessEntry, ending: str, t_ns: int) -> int:
        """Records a process's final charges and returns the credits refunded to its account."""
        slot = self.processes.slot(entry)
        credits = self.economy.close(entry, slot)
        for subsystem in self._overriding["on_exit"]:
            subsystem.on_exit(entry, slot, ending, t_ns)
        if ending == MOVED:
            # A migrated process continues under a new pid.
            self.economy.forget(entry.pid)
        return credits


def check_memory(process: JobRequest, admitted: PreparedWorkload) -> None:
    """Raises MX1203 unless a process's memory limit covers its module's initial memory."""
    need = admitted.info.memory_bytes_min
    if need > process.memory_max_bytes:
        raise GuestError(
            f"process {process.name!r}: module requires {need:,} bytes of initial memory, "
            f"but memory_max is {process.memory_max_bytes:,} bytes",
            code="MX1203",
            hint="increase memory_max for this process",
        )
