"""Assigns processes to cells, rebalances them and handles kill requests.

A process stays pending, without funds, until it can get all that it needs. `place` is one try, and
is repeated: from `_pending` for most waits, and in order of arrival for GPUs and for a *shortage*
of the host's descriptors or processes. An idle cell may take a Wasm guest that has not run yet from
a busy one: the guest is `revoking` until its old cell has released it, and then gets a new pid.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from typing import TYPE_CHECKING, cast

from maxwell.config.job_names import unqualified_name
from maxwell.config.schema import ALL_CORES, HORIZON_DIVISOR
from maxwell.engine.core.credit_waits import start_wait
from maxwell.engine.core.pending_jobs import PendingJobs
from maxwell.engine.core.process_state import MOVED
from maxwell.engine.core.spending_limits import energy_exhausted
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import Revoked, Started
from maxwell.engine.subsystems.host_limits import cell_descriptors
from maxwell.errors import ConfigError, InsufficientEnergy, InternalError
from maxwell.records.exit_status import CELLS_LOST, ExitStatus

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell._native import Slot
    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.cells.pool import CellPool
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.engine.subsystems.gpu_assignment import GpuAssignment
    from maxwell.engine.subsystems.host_limits import HostLimits
    from maxwell.engine.subsystems.listeners import JobListeners


class Placement(Subsystem):
    """Assigns each Wasm guest to a per-core cell, and commands and VMs to the command cell.

    `horizon_uj` is the default bidding horizon: the amount of energy over which automatic bids
    spread a process's balance. If it is None, each process uses a quarter of its own funds.

    Attributes:
        is_draining: whether the node is shutting down, so that waiting processes stay pending.
    """

    event_types = (Started, Revoked)

    def __init__(
        self,
        engine: EngineContext,
        processes: ProcessTable,
        cells: CellPool,
        *,
        limits: HostLimits,
        gpus: GpuAssignment | None,
        listeners: JobListeners,
        horizon_uj: int | None,
    ) -> None:
        self._engine = engine
        self._processes = processes
        self._cells = cells
        self._horizon_uj = horizon_uj
        self._kills: list[tuple[str, ExitStatus]] = []
        self._cell_of: dict[int, Cell] = {}
        self._placed = Counter[int]()  # The number of processes on each cell.
        self._movable: dict[int, ProcessEntry] = {}
        """The placed processes that have not started, by pid."""
        self._limits = limits
        self._gpus = gpus
        self._listeners = listeners
        self._pending = PendingJobs(engine, processes)
        self._waiting: dict[bool, OrderedDict[int, ProcessEntry]] = {
            has_tasks: OrderedDict() for has_tasks in (False, True)
        }
        """The modules (False) and commands (True) that wait at a host's limit, oldest first."""
        self._has_exits = False  # Whether an exit may have made room for those that wait.
        self._reported_shortages: set[str] = set()
        self.is_draining = False
        self.on_workload_changed: Callable[[ProcessEntry], None] = lambda _: None
        """Called once a driver has completed a pending process's `admitted`."""

    def kill(self, name: str, status: ExitStatus) -> None:
        """Queues a kill request for the end of the current 100 ms accounting period."""
        self._kills.append((name, status))

    def rescan(self) -> None:
        """Looks at the pending processes in the next epoch, because one may now start."""
        self._pending.rescan()

    def on_epoch(self) -> None:
        self.apply_kills()
        self._place_waiting()
        self._report_shortages()
        for entry in self._pending.take_due():
            self.place(entry)

    def poll(self) -> None:
        """Starts waiting processes in place of those that have exited."""
        if self._has_exits:
            self._place_waiting()

    def _place_waiting(self) -> None:
        self._has_exits = False
        for queue in self._waiting.values():
            while queue and not self.is_draining:
                entry = next(iter(queue.values()))
                if entry.exit_status is None:
                    self.place(entry)
                if entry.exit_status is None and entry.number in queue:
                    break  # It still does not fit, and later ones must not overtake it.
                queue.pop(entry.number, None)
        while self._gpus is not None and not self.is_draining and (entry := self._gpus.first()):
            self.place(entry)
            if self._gpus.first() is entry:
                break

    def _has_gpus(self, entry: ProcessEntry) -> bool:
        """Returns whether a process has the cards that it needs. If not, queues or ends it."""
        try:
            return self._gpus is None or self._gpus.acquire(entry)
        except ConfigError as error:
            self._fail_start(entry, error.message, is_nodes_fault=True)
            return False

    def _leave_queues(self, entry: ProcessEntry) -> None:
        self._stop_waiting(entry)
        if self._gpus is not None:
            self._gpus.forget(entry)

    def _report_shortages(self) -> None:
        """Warns once about each limit that processes wait for."""
        for queue in self._waiting.values():
            if queue:
                shortage = next(iter(queue.values())).waits.shortage
                if shortage not in self._reported_shortages:
                    self._reported_shortages.add(shortage)
                    self._engine.warn(f"jobs had to wait for others to exit, because of {shortage}")

    def _cells_with_room(self, entry: ProcessEntry, cells: list[Cell]) -> list[Cell]:
        """Returns the cells that a process fits on. If it has to wait, queues it and returns []."""
        if not cell_descriptors(entry):  # Only a module that opens no file needs none.
            return cells
        queue = self._waiting[entry.capabilities.tasks > 0]  # Only commands and VMs have `tasks`.
        first = next(iter(queue.values()), entry)
        shortage = self._limits.shortage(entry) if first is entry else first.waits.shortage
        if not shortage:
            shortages = [self._limits.cell_shortage(entry, cell) for cell in cells]
            cells = [cell for cell, text in zip(cells, shortages, strict=True) if not text]
            shortage = "" if cells else max(shortages)
        if shortage:
            entry.waits.shortage = shortage
            queue[entry.number] = entry
            return []
        self._stop_waiting(entry)
        return cells

    def _stop_waiting(self, entry: ProcessEntry) -> None:
        entry.waits.shortage = ""
        self._waiting[entry.capabilities.tasks > 0].pop(entry.number, None)

    def apply_kills(self) -> None:
        """Applies pending kill requests, deferring those for migrating processes."""
        deferred: list[tuple[str, ExitStatus]] = []
        for name, status in self._kills:
            entry = self._processes.by_name.get(name)
            if entry is None or entry.exit_status is not None:
                continue
            if not entry.placed:
                self._engine.end(entry, status, self._engine.clock.elapsed_ns)
            elif entry.revoking:
                deferred.append((name, status))
            else:
                self._processes.wake(entry)
                self._engine.driver_of(entry.config).stop(entry, status)
        self._kills = deferred

    def place(self, entry: ProcessEntry) -> None:
        """Starts a process on its least loaded cell, if the host has room and it can be funded.

        Otherwise it stays pending, or ends if no wait can help. Before any funds are taken, it must
        be unpaused, the database must accept starts, and its driver must have its files.
        """
        if not entry.capabilities.needs_cell:
            self._start_without_cell(entry)
            return
        if entry.job.stop_reason or (
            entry.awaits_resume and not self._engine.driver_of(entry.config).has_checkpoint(entry)
        ):
            self._leave_queues(entry)
            return
        entry.waits.for_commit = self._engine.start_gate.is_blocked
        if self._engine.stopping is not None or entry.waits.for_commit:
            return
        if not self._engine.driver_of(entry.config).acquire(entry, self._on_acquired):
            return
        is_command = entry.capabilities.tasks > 0
        cells = [c for c in self._cells if c.runs_commands == is_command and not c.is_abandoned]
        if not cells:
            reason = "every worker process that could run it has failed"
            self._fail_start(entry, reason, is_nodes_fault=True)
            return
        if not (cells := [cell for cell in cells if cell.is_open]):
            return  # A crashed cell is about to be restarted.
        if status := energy_exhausted(entry):
            entry.limit_reached = True
            self._engine.end(entry, status, self._engine.clock.elapsed_ns)
            return
        self._fund_and_start(entry, cells)

    def _fund_and_start(self, entry: ProcessEntry, cells: list[Cell]) -> None:
        """Gets a process its credits, cards, room and ports, in that order, and then starts it."""
        economy = self._engine.economy
        free_credits = economy.cover(entry.config.account, entry.funds.start_credits)
        if free_credits < entry.funds.start_credits and self._waits_for_funds(entry):
            self._wait_for_credits(entry)
            return
        balance = economy.ledger.balance(entry.config.account)
        is_short = balance < entry.funds.start_credits
        entry.waits.for_credits = ""
        if not (self._has_gpus(entry) and (cells := self._cells_with_room(entry, cells))):
            return
        if is_short and self._accepts_less(entry):
            entry.funds.reduced_funds_uj = max(1, balance)
        try:
            self._listeners.open(entry)
            credits = economy.open_lease(entry, self._processes.account_size(entry))
        except ConfigError as error:
            self._fail_start(entry, error.message)
            return
        except InsufficientEnergy as error:
            self._listeners.release(entry)
            if economy.may_wait(entry):
                self._wait_for_credits(entry)
                return
            self._leave_queues(entry)
            limit_uj, needed_uj = entry.config.energy_max_uj, entry.admitted.admission_credits
            entry.limit_reached = (
                limit_uj is not None and entry.job.prior.used_uj + needed_uj > limit_uj
            )
            status = ExitStatus("bankrupt", "start_failed", f"could not start: {error}")
            self._engine.end(entry, status, self._engine.clock.elapsed_ns)
            return
        self._processes.place(entry)
        self._engine.start_gate.add(entry.pid)
        self.send(entry, credits, min(cells, key=self._load_of))
        self._log_spawned(entry, credits)
        self._listeners.announce(entry)

    def _on_acquired(self, entry: ProcessEntry) -> None:
        self.on_workload_changed(entry)
        self.rescan()

    def _start_without_cell(self, entry: ProcessEntry) -> None:
        self._engine.economy.reopen_lease(entry, 0)
        self._processes.place(entry)
        self._processes.begin(entry)
        entry.is_scheduled = False
        self._log_spawned(entry, 0)
        self._engine.driver_of(entry.config).start(entry, (), lambda _: None)

    def _log_spawned(self, entry: ProcessEntry, credits: int) -> None:
        self._engine.journal.event(
            "spawned",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            account=entry.config.account,
            cell=-1 if entry.cell is None else entry.cell,
            funds_credits=credits,
        )

    def _waits_for_funds(self, entry: ProcessEntry) -> bool:
        """Returns whether a process that its account cannot fund yet stays pending."""
        if entry.config.batch in self._processes.batch_sizes:
            return True  # The batch's running jobs refund their balances when they exit.
        return not self._accepts_less(entry) and self._engine.economy.may_wait(entry)

    def _accepts_less(self, entry: ProcessEntry) -> bool:
        """Returns whether a process starts with what its account has, even if it needs more.

        That applies to a grant's job that chose no funds, and to a judge or VM that continues.
        """
        economy, account = self._engine.economy, entry.config.account
        if economy.ledger.dollar_payers.expects(account, entry.funds.start_credits):
            return False  # A dollar-only payer will be refilled, so waiting gets it all.
        is_granted = account in economy.payers
        return (
            is_granted and entry.config.funding.may_start_short
        ) or entry.job.continuation is not None

    def _wait_for_credits(self, entry: ProcessEntry) -> None:
        self._leave_queues(entry)  # It must not hold up the jobs that can pay.
        economy = self._engine.economy
        if economy.common_account and not entry.waits.for_credits:  # The advice is for a daemon.
            entry.waits.for_credits = start_wait(economy, entry.config, entry.funds.start_credits)

    def _fail_start(
        self, entry: ProcessEntry, reason: str, *, is_nodes_fault: bool = False
    ) -> None:
        # A lost cluster job can restart on another node.
        outcome = "lost" if is_nodes_fault and entry.job.is_cluster_job else "trapped"
        status = ExitStatus(outcome, "start_failed", f"could not start: {reason}")
        self._engine.end(entry, status, self._engine.clock.elapsed_ns)

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        """Releases the cell of a process that has exited or is moving to another cell."""
        del slot, ending, t_ns
        self._uncount(entry)
        self._cells.unassign(entry.pid)
        self._movable.pop(entry.pid, None)
        self._has_exits = True

    def forget(self, entry: ProcessEntry) -> None:
        self._stop_waiting(entry)

    def _uncount(self, entry: ProcessEntry) -> None:
        if (cell := self._cell_of.pop(entry.pid, None)) is not None:
            self._placed[cell.number] -= 1

    def _load_of(self, cell: Cell) -> tuple[int, int]:
        return self._cells.loads[cell.number], self._placed[cell.number]

    def send(self, entry: ProcessEntry, credits: int, cell: Cell) -> None:
        """Has the driver start a process, and then hands it to `cell` with `credits` to spend."""
        config, node = entry.config, self._engine.config
        self._uncount(entry)
        entry.cell, self._cell_of[entry.pid] = cell.number, cell
        self._limits.add(entry, cell)
        sizes = entry.funds.working_balance
        full_credits = config.funds_uj if sizes is None else sizes.full_credits
        horizon = config.horizon_uj or self._horizon_uj or max(1, full_credits // HORIZON_DIVISOR)
        entry.bid.horizon_uj = horizon
        entry.bid.opening_credits = full_credits
        # A cell's load is the sum of (bid/reserve)^(1/T) over its bidders, at auction temperature
        # T. Add this process's expected term now, so that placements before the next report see it.
        bid_ppm = config.bid_ppm or config.urgency_millis * credits * 1_000 // horizon
        ratio = max(1.0, min(256.0, bid_ppm / node.reserve_ppm))
        self._placed[cell.number] += 1
        self._cells.loads[cell.number] += int(ratio ** (1 << node.temperature_log2))
        cores = node.cells if config.cores == ALL_CORES else config.cores
        common: Message = {
            "op": "spawn",
            "pid": entry.pid,
            "slot": entry.slot_index,
            "account": self._engine.economy.bidder_number(entry),
            "artifact": str(entry.admitted.artifact),
            "args": [unqualified_name(entry.name), *config.args],
            "horizon_uj": horizon,
            "memory_bytes_max": config.memory_max_bytes,
            "deadline_ns": entry.time_limit_ns,
            **self._engine.spawn_fields(entry),
        }

        def spawn(driver_fields: Message) -> None:  # The driver calls this, perhaps much later.
            purse = credits + entry.funds.take_withheld()
            entry.is_scheduled = True
            entry.waits.shortage = ""
            # The owner may have changed the bid while the driver was starting the process.
            bid = {"urgency_millis": entry.config.urgency_millis, "bid_ppm": entry.config.bid_ppm}
            message = {**common, **bid, **driver_fields, "credits": purse}
            if entry.capabilities.tasks:
                message["tree"] = cast("Message", message["tree"]) | {"cores": cores}
            self._cells.spawn(entry.pid, cell, message)

        if entry.capabilities.movable:
            self._movable[entry.pid] = entry
        else:
            self._processes.begin(entry)  # Started processes are never migrated.
        entry.is_scheduled = False
        self._engine.driver_of(config).start(entry, self._cells.cpus, spawn)

    # Work stealing.

    def steal_work(self, idle: Cell) -> None:
        """Asks a busy cell to release an unstarted process so that an idle cell can run it."""
        if idle.runs_commands or not self._processes.has_room:
            return
        for entry in self._movable.values():
            if entry.revoking or entry.cell in {None, idle.number}:
                continue
            assert entry.cell is not None
            is_busy = self._is_busy(self._cells.cells[entry.cell])
            if is_busy and not self._limits.cell_shortage(entry, idle):
                entry.revoking = True
                self._engine.send(entry, {"op": "revoke", "pid": entry.pid})
                return

    @staticmethod
    def _is_busy(cell: Cell) -> bool:
        return cell.is_open and cell.last_report is not None and cell.last_report.runnable > 1

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        match event:
            case Started():
                self._processes.begin(entry)
                self._movable.pop(entry.pid, None)
                self._cancel_migration(entry)
                self._engine.journal.event("started", event.t_ns, process=entry.name)
            case Revoked():
                self._move(entry)
            case _:
                raise InternalError(f"unexpected event for placement: {event!r}")

    def _cancel_migration(self, entry: ProcessEntry) -> None:
        """Cancels the migration of a process that has started; delivers withheld credits."""
        if not entry.revoking:
            return
        entry.revoking = False
        if credits := entry.funds.take_withheld():
            self._engine.fund(entry, credits)

    def _move(self, entry: ProcessEntry) -> None:
        """Moves an unstarted process and its balance to the least busy cell, under a new pid."""
        economy, now_ns = self._engine.economy, self._engine.clock.elapsed_ns
        credits = self._engine.close_lease(entry, MOVED, now_ns)
        entry.revoking = False
        entry.funds.take_withheld()
        cells, stopping = self._cells.open, self._engine.stopping
        if stopping is not None or not cells:
            entry.placed = False
            entry.funds.returned_credits = credits
            self._engine.end(entry, (stopping or CELLS_LOST).before_start(), now_ns)
            return
        self._processes.move(entry)
        cells = [cell for cell in cells if not self._limits.cell_shortage(entry, cell)] or cells
        credits -= entry.funds.take_parked()
        self.send(entry, economy.reopen_lease(entry, credits), min(cells, key=_runnable))


def _runnable(cell: Cell) -> int:
    return cell.last_report.runnable if cell.last_report is not None else 0
