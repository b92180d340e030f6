"""The interface between the engine and the drivers that run its workloads.

A driver prepares, starts, stops and cleans up one type of workload. It never charges for CPU time;
the scheduler does. Drivers are subsystems, so they poll and report through the usual hooks.

To add a driver, implement `Driver` under `engine/drivers`, extend `CAPABILITIES` and `driver_name`,
construct it in `AuctionEngine`, and add it to `tests/engine/test_driver_contract.py`. The `vm`
driver shows how to extend the process driver.

Outside `engine/drivers`, the engine checks capabilities and calls `Driver` hooks. It looks at a
workload's type only to choose its driver and to copy a VM's status into records, and that test
enforces this.
"""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from maxwell.engine.core.subsystem_interface import Subsystem

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.config import AssignedJob, ProcessConfig
    from maxwell.engine.core.gap_billing import CpuUsage
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.records.exit_status import ExitStatus

REFUSALS: Final = {
    errno.EAGAIN: "the process limit (ulimit -u or pids.max)",
    errno.EMFILE: "the open file limit (ulimit -n)",
    errno.ETOOMANYREFS: "the open file limit (ulimit -n)",
    errno.ENFILE: "the machine's open file limit (fs.file-max)",
}
"""The limit behind each start error that waiting can cure."""


class Capabilities(NamedTuple):
    """The properties of a driver's workloads. Check these instead of the workload type."""

    deterministic: bool
    """A workload can run in virtual time and be replayed."""
    movable: bool
    """A workload can move to another worker process (cell) until it first runs."""
    graceful_stop: bool
    """A workload is asked to exit before it is killed, and keeps an energy reserve to do so."""
    model_gateway: bool
    """A workload can call models through a gateway."""
    suspendable: bool = False
    """A workload can be written to disk. Its driver manages its pause reserve."""
    enterable: bool = False
    """If a workload is confined, clients can run commands in its sandbox and reach its ports."""
    copies_files_back: bool = False
    """A workload writes to a copy of its directory, which is complete on the host if it exits."""
    always_taxed: bool = False
    """A workload pays the erasure tax even if the node does not set `command_erasure_tax`."""
    needs_cell: bool = True
    """A workload runs code, and so has a balance and a cell."""
    tasks: int = 0
    """An estimate of the Linux processes and threads that a workload needs, with its supervisor."""


CAPABILITIES: Final = {
    "wasm": Capabilities(
        deterministic=True,
        movable=True,
        graceful_stop=False,
        model_gateway=False,
        always_taxed=True,
    ),
    "process": Capabilities(
        deterministic=False,
        movable=False,
        graceful_stop=True,
        model_gateway=True,
        enterable=True,
        tasks=6,
    ),
    "vm": Capabilities(
        deterministic=False,
        movable=False,
        graceful_stop=True,
        model_gateway=True,
        suspendable=True,
        copies_files_back=True,
        enterable=True,
        always_taxed=True,
        tasks=16,
    ),
    "key": Capabilities(
        deterministic=False, movable=False, graceful_stop=True, model_gateway=True, needs_cell=False
    ),
}
"""Capabilities by driver name. Crash recovery reads them before any driver exists."""


def driver_name(spec: AssignedJob) -> str:
    """Returns the name of the driver that runs a process."""
    if spec.is_key:
        return "key"
    if spec.vm:
        return "vm"
    return "process" if spec.command else "wasm"


def capabilities_of(spec: AssignedJob) -> Capabilities:
    return CAPABILITIES[driver_name(spec)]


class Driver(Subsystem, ABC):
    """Runs one type of workload. Only `probe` and `prepare` may wait for slow work."""

    name: ClassVar[str]
    drain_ns: ClassVar[int] = 0
    """How long the end of a run waits for the workloads that `drain` has warned."""

    @property
    def capabilities(self) -> Capabilities:
        return CAPABILITIES[self.name]

    @abstractmethod
    def probe(self) -> None:
        """Checks at startup that the driver is usable.

        Raises:
            MaxwellError: the driver cannot run with this host's settings.
        """

    @abstractmethod
    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        """Validates workloads and returns them by process name. May run on any thread.

        Relative paths resolve against `base`.

        Raises:
            MaxwellError: a workload is rejected.
        """

    def register(self, entry: ProcessEntry) -> None:
        """Adds the driver's own state to a process that the engine has just registered."""
        del entry

    def acquire(self, entry: ProcessEntry, on_acquired: Callable[[ProcessEntry], None]) -> bool:
        """Returns whether a pending process has the files that `prepare` left for its turn.

        If not, the driver fetches them, and then calls `on_acquired` or ends the process.
        """
        del entry, on_acquired
        return True

    def start_warnings(self, spec: ProcessConfig) -> list[str]:
        """Returns the warnings that are known before a process starts."""
        del spec
        return []

    @abstractmethod
    def start(
        self, entry: ProcessEntry, cpus: Sequence[int], ready: Callable[[Message], None]
    ) -> None:
        """Starts a process on its assigned worker. A startup failure is reported as an exit.

        Args:
            entry: the process, which has already been funded.
            cpus: the CPUs on which a command may run; empty for all that this process may use.
            ready: call once, now or from `poll`, with the driver's fields of the `spawn` message.
        """

    @abstractmethod
    def stop(self, entry: ProcessEntry, status: ExitStatus) -> None:
        """Kills a process. With `graceful_stop`, a second call forces the exit."""

    def has_checkpoint(self, entry: ProcessEntry) -> bool:
        """Returns whether a process continues from disk. It pays rent even if it starts paused."""
        del entry
        return False

    def on_pause_changed(self, entry: ProcessEntry) -> None:
        """Reacts to `entry.job.is_paused_by_user`. Only a `suspendable` workload needs this."""
        del entry

    def is_pause_applied(self, entry: ProcessEntry) -> bool:
        """Returns whether the work that `on_pause_changed` began is complete.

        Raises:
            MaxwellError: the work has failed.
        """
        del entry
        return True

    def resume_credits(self, entry: ProcessEntry) -> int:
        """Returns the balance that a paused process must exceed to continue.

        Raises:
            MaxwellError: it cannot continue at the moment, whatever its balance.
        """
        return entry.funds.pause_reserve_credits

    def has_timer(self, entry: ProcessEntry) -> bool:
        """Returns whether `on_settlement` must see a process even while it is idle."""
        del entry
        return False

    def drain(self, status: ExitStatus) -> bool:
        """Warns the workloads that must save results before a run ends; returns whether any runs.

        The engine calls this repeatedly, for up to `drain_ns`.
        """
        del status
        return False

    def final_status(self, entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
        """Returns the status to record for a process that has ended. Called once."""
        del entry
        return status

    def kill_and_measure(self, entry: ProcessEntry) -> CpuUsage | None:
        """Kills a process whose cell has crashed, and returns its total CPU time.

        Returns None if the process could not run without its cell.
        """
        del entry
        return None

    @abstractmethod
    def destroy(self, entry: ProcessEntry) -> None:
        """Releases the resources of an exited process. Idempotent."""
