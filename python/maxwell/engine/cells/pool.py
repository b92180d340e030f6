"""Starts, polls and restarts the node's worker processes (cells)."""

from __future__ import annotations

import hashlib
import logging
import selectors
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from maxwell.engine.cells.handle import Cell
from maxwell.engine.cells.shared_memory import create_core_file
from maxwell.engine.cells.topology import cell_cpus, node_cores
from maxwell.engine.core.clock import EPOCH_NS
from maxwell.errors import MaxwellError
from maxwell.market.rent import RENT_PER_MIB, RENT_PER_PROCESS

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from maxwell.config import NodeConfig
    from maxwell.config.schema import SchedulerName
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.energy_attribution import NodeEnergy
    from maxwell.engine.core.worker_protocol import EpochReport, Message

GUESTS_PER_CELL_MAX: Final = 5_000
"""Maximum number of live Wasm instances per worker process (cell).

Each needs 5 memory mappings, so the total fits Linux's usual limit of 65,530 per process.
"""
CELL_TIMEOUT_S: Final = 60.0
"""Timeout for a cell to become ready, or to send its final report."""

_log = logging.getLogger(__name__)


class CellPool:
    """Manages the cells and their control sockets. Implements `Scheduler`.

    Each core has a cell for its Wasm guests. If the node can run commands, one more cell, the
    command cell, schedules them on all cores by freezing, thawing and moving them.
    The subclass `KernelCellPool` schedules them in BPF. Linux may *eject* that scheduler, so the
    `ejection_*` members exist, which are constant here.

    Args:
        settings: additional fields for every cell's configuration.
        fds: descriptors that every cell inherits.

    Attributes:
        cells: the cells, indexed by cell number. The last one holds the balances of all commands
            and VMs, if it `runs_commands`.
        cpus: the CPUs on which commands run.
        loads: how strongly each cell's processes bid together, as last reported or estimated.
        unsent_spawns: the processes whose `spawn` message waits for the next `flush`.
        only_ready_fd: the descriptor that ended the last `wait`, unless others were ready too.
    """

    def __init__(
        self,
        clock: RunClock,
        energy: NodeEnergy,
        *,
        settings: Message | None = None,
        fds: Sequence[int] = (),
    ) -> None:
        self._settings = settings or {}
        self._fds = fds
        self.cpus: list[int] = []
        self._clock = clock
        self._energy = energy
        self._selector = selectors.DefaultSelector()
        self._unflushed: set[Cell] = set()
        self._changed: set[Cell] = set()
        self.unsent_spawns: set[int] = set()
        self.only_ready_fd: int | None = None
        self.cells: list[Cell] = []
        self.loads: list[int] = []

    def __iter__(self) -> Iterator[Cell]:
        return iter(self.cells)

    @property
    def open(self) -> list[Cell]:
        """The per-core cells whose control connection is open."""
        return [cell for cell in self.cells if cell.is_open and not cell.runs_commands]

    @property
    def has_open(self) -> bool:
        return any(cell.is_open for cell in self.cells)

    @property
    def active_scheduler(self) -> SchedulerName:
        """The mechanism that schedules new commands."""
        return "freezer"

    @property
    def ejection_reason(self) -> str | None:
        """Linux's reason for ejecting the kernel scheduler, until that is reloaded."""
        return None

    @property
    def ejection_dump(self) -> str:
        """Linux's diagnostics, if it has ejected the kernel scheduler for an error."""
        return ""

    @property
    def ejection_count(self) -> int:
        """How often Linux has ejected the kernel scheduler."""
        return 0

    def reload_scheduler(self) -> None:
        """Attaches the kernel scheduler after an ejection. Raises MX2208 if that fails."""

    def watch(self, source: int) -> None:
        """Registers an additional file descriptor that wakes `wait` when readable."""
        self._selector.register(source, selectors.EVENT_READ)

    def unwatch(self, source: int) -> None:
        """Unregisters a file descriptor. Call this before closing it."""
        self._selector.unregister(source)

    def start(
        self,
        configs: Iterable[Message],
        environ: Mapping[str, str],
        *,
        stdin: socket.socket | None,
        pending_messages: Callable[[], list[Message]],
    ) -> None:
        """Starts the worker processes and waits until all are ready.

        Args:
            configs: the initial configuration message for each cell.
            stdin: the socket over which cells request a guest's standard input.
            pending_messages: returns standard-stream notifications to broadcast to the cells.

        Raises:
            MaxwellError: MX1901 if a cell fails to start.
        """
        self._pending_messages = pending_messages
        for number, config in enumerate(configs):
            cell = Cell(
                number,
                config | self._settings,
                environ,
                stdin=stdin,
                fds=self._fds,
                on_output=self._unflushed.add,
            )
            self.cells.append(cell)
            self.loads.append(0)
            if cell.runs_commands:
                self.cpus = [core.cpu for core in node_cores(number)]
            _log.info("started cell %d (pid %d) on core %s", number, cell.pid, cell.core)
            self._energy.watch(cell)
            self._selector.register(cell, selectors.EVENT_READ)
        deadline = self._clock.unpaused_s() + CELL_TIMEOUT_S
        while waiting := [cell for cell in self.cells if cell.last_report is None]:
            self.wait(0.05)
            self.flush()
            for cell in waiting:
                if not cell.is_open or self._clock.unpaused_s() > deadline:
                    ended = cell.reap() if not cell.is_open else "startup timed out"
                    raise MaxwellError(
                        f"failed to start worker process (cell {cell.number}): {ended}",
                        code="MX1901",
                        hint="run `maxwell doctor` to check the system requirements",
                    )
        for cell in self.cells:
            cell.take_reports()

    def wait(self, timeout_s: float | None) -> None:
        """Waits until a watched descriptor is ready, then performs pending cell I/O."""
        events = self._selector.select(timeout_s)
        self.only_ready_fd = events[0][0].fd if len(events) == 1 else None
        for message in self._pending_messages():
            self.broadcast(message)
        for key, ready in events:
            cell = key.fileobj
            if not isinstance(cell, Cell):
                continue  # Subsystems poll their own descriptors.
            if ready & selectors.EVENT_READ:
                cell.receive()
            if ready & selectors.EVENT_WRITE:
                cell.retry_send()
            self._changed.add(cell)

    def take_changed(self) -> list[Cell]:
        """Returns the cells that may have reported or failed since the last call, in order."""
        changed = sorted(self._changed, key=attrgetter("number"))
        self._changed.clear()
        return changed

    def send(self, cell: int, message: Message) -> None:
        self.cells[cell].queue(message)

    def broadcast(self, message: Message) -> None:
        for cell in self.cells:
            cell.queue(message)

    def spawn(self, pid: int, cell: Cell, message: Message) -> None:
        self.unsent_spawns.add(pid)
        cell.queue(message)

    def on_kill(self, pid: int) -> None:
        """Does nothing, because a supervisor can kill a frozen command."""

    def unassign(self, pid: int) -> None:
        """Called once a process's cell has dropped it or crashed. Does nothing."""

    def flush(self) -> None:
        """Sends the queued messages of every connected cell."""
        for cell in list(self._unflushed):
            if cell.is_open:
                cell.flush()
                self._watch(cell)
            if not cell.is_open:
                self._changed.add(cell)
            if not (cell.is_open and cell.wants_write):
                self._unflushed.remove(cell)
        self.unsent_spawns.clear()

    def _watch(self, cell: Cell) -> None:
        """Polls a cell's connection for writability only while output is pending."""
        wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if cell.wants_write else 0)
        if self._selector.get_key(cell).events != wanted:
            self._selector.modify(cell, wanted)

    def reap(self, cell: Cell) -> str:
        """Reaps a failed worker process and returns a description of its exit status."""
        self._selector.unregister(cell)
        if cell.failure is not None:
            cell.kill()
        cell.wait_without_reaping(timeout_s=5.0)
        self._energy.cell_exited(cell.pid)
        return cell.reap()

    def restart(self, cell: Cell) -> bool:
        """Restarts a reaped cell. Returns False if it has reached its restart limit."""
        clock = self._clock
        if not cell.try_restart(clock.elapsed_ns):
            cell.is_abandoned = True
            return False
        start_monotonic_ns = None if clock.is_virtual else clock.start_ns + clock.elapsed_ns
        cell.restart(start_ns=clock.elapsed_ns, start_monotonic_ns=start_monotonic_ns)
        self._energy.cell_started(cell.pid)
        self._selector.register(cell, selectors.EVENT_READ)
        self.loads[cell.number] = 0
        return True

    def await_last(self) -> list[EpochReport]:
        """Waits for each cell's final status report and returns the reports in cell order.

        The order in which cells exit is nondeterministic.
        """
        deadline = self._clock.unpaused_s() + CELL_TIMEOUT_S
        waiting = [cell for cell in self.cells if cell.is_open]
        last: dict[int, list[EpochReport]] = {cell.number: [] for cell in self.cells}
        while waiting and self._clock.unpaused_s() < deadline:
            self.wait(0.1)
            self.flush()
            for cell in self.cells:
                last[cell.number] += cell.take_reports()
            waiting = [
                c for c in waiting if c.is_open and not (c.last_report and c.last_report.last)
            ]
        return [report for reports in last.values() for report in reports]

    def send_signal(self, number: int) -> None:
        for cell in self.cells:
            cell.send_signal(number)

    def close(self) -> None:
        for cell in self.cells:
            if cell.fileno() >= 0:
                cell.reap()
        self._selector.close()


def cell_configs(
    config: NodeConfig,
    model: EnergyModel,
    *,
    guests_max: int,
    slots_path: Path,
    idle_backoff: bool,
    core_file: Path | None,
) -> list[Message]:
    """Builds the initial configuration message for each worker process (cell).

    Args:
        guests_max: the limit on concurrent guests per cell.
        slots_path: the shared-memory file of the meter slots.
        idle_backoff: whether empty cells report less often.
        core_file: where to create the file that the cells share; None if no command will run.
    """
    cpus = cell_cpus(config.cells)
    configs: list[Message] = [
        {
            "cell": number,
            "core": cpus[number] if cpus else None,
            "seed": list(auction_seed(config)),
            "deterministic": config.deterministic,
            "epoch_ns": EPOCH_NS,
            "temperature_log2": config.temperature_log2,
            "reserve_ppm": config.reserve_ppm,
            "model": _rates(model, timed=config.metering == "timed"),
            "quantum_fuel": config.quantum_fuel,
            "slice_quanta": config.slice_quanta,
            "guests_max": min(GUESTS_PER_CELL_MAX, guests_max),
            "slots_path": str(slots_path),
            "rent_per_process": RENT_PER_PROCESS,
            "rent_per_mib": RENT_PER_MIB,
            "dozes": idle_backoff,
            "timed": config.metering == "timed",
            "slice_ns": config.slice_ns,
        }
        for number in range(config.cells)
    ]
    if core_file is None:
        return configs
    create_core_file(core_file, config.cells)
    cores = [core._asdict() for core in node_cores(config.cells)]
    configs.append(configs[0] | {"cell": config.cells, "core": None, "guests_max": 1})
    return [each | {"market": {"path": str(core_file), "cores": cores}} for each in configs]


def auction_seed(config: NodeConfig) -> bytes:
    """Returns the 16-byte key of the auction's random draws."""
    return derived_key(config.seed, "auction")[:16]


def _rates(model: EnergyModel, *, timed: bool) -> dict[str, int]:
    """Returns the energy rates that worker processes use for billing.

    With `timed`, CPU time replaces the charges for fuel (Wasm instructions), bytes and host calls.
    """
    return {
        "alpha_pj_per_fuel": 0 if timed else model.alpha_pj_per_fuel,
        "beta_pj_per_ns": model.core_power_mw if timed else model.beta_pj_per_ns,
        "gamma_pj_per_byte": 0 if timed else model.gamma_pj_per_byte,
        "delta_pj_per_call": 0 if timed else model.delta_pj_per_call,
        "switch_pj": model.switch_pj,
        "femtoseconds_per_fuel": model.picoseconds_per_fuel * 1_000,
    }


def derived_key(seed: int, purpose: str) -> bytes:
    """Derives a 32-byte key from a run's seed. Each `purpose` yields an independent key."""
    return hashlib.sha256(f"maxwell {purpose} {seed}".encode()).digest()
