"""A cell pool whose commands are scheduled by the sched_ext program instead of the freezer.

The cells still hold the balances. Each publishes its jobs' bids and allowances in BPF maps, and
bills the CPU time that the kernel records there.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from maxwell.engine.cells.pool import CellPool, auction_seed
from maxwell.engine.cells.topology import cell_cpus
from maxwell.engine.kernel.libbpf import BpfError
from maxwell.engine.kernel.loader import BpfScheduler
from maxwell.engine.kernel.probe import Host, require_support
from maxwell.errors import NodeError
from maxwell.runtimes.command.kernel_files import write_kernel_file

if TYPE_CHECKING:
    from maxwell.config import NodeConfig
    from maxwell.config.schema import SchedulerName
    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.energy_attribution import NodeEnergy
    from maxwell.engine.core.worker_protocol import Message

_LOG_LINES: Final = 8
"""The verifier's reason is near the end of libbpf's log, before a few lines of summary."""

_log = logging.getLogger(__name__)


def load_error(error: BpfError) -> NodeError:
    """Returns MX2208 with the end of libbpf's log, which Linux does not copy to `dmesg`."""
    details = "".join(f"\n  {line}" for line in error.log.splitlines()[-_LOG_LINES:])
    return NodeError(
        f"failed to load the kernel scheduler: {error}{details}",
        code="MX2208",
        hint="check `dmesg` for a security policy that denies BPF, or use --scheduler freezer",
    )


class _Job(NamedTuple):
    """A registered command: its index in the BPF maps, and its cgroup directory."""

    slot: int
    cgroup: str


class KernelCellPool(CellPool):
    """Loads the kernel scheduler, and registers each command's cgroup with it.

    From an ejection until `reload_scheduler`, the cells use the freezer.

    Raises:
        NodeError: MX2200 to MX2207 if a requirement is unmet; MX2208 if loading fails.
    """

    def __init__(self, clock: RunClock, energy: NodeEnergy, config: NodeConfig) -> None:
        require_support(Host.current(), config.cells)
        try:
            self._bpf: Final = BpfScheduler.load(
                cpus=cell_cpus(config.cells),
                seed=auction_seed(config),
                temperature_log2=config.temperature_log2,
            )
        except BpfError as error:
            raise load_error(error) from error
        super().__init__(
            clock, energy, settings={"kernel": self._bpf.cell_config}, fds=self._bpf.descriptors
        )
        self._jobs: dict[int, _Job] = {}
        self._reloads = 0

    @property
    def ejection_reason(self) -> str | None:
        return self._bpf.exit_reason

    @property
    def ejection_dump(self) -> str:
        return self._bpf.exit_dump

    @property
    def ejection_count(self) -> int:
        return self._reloads + (self.ejection_reason is not None)

    @property
    def active_scheduler(self) -> SchedulerName:
        return "kernel" if self.ejection_reason is None else "freezer"

    def reload_scheduler(self) -> None:
        try:
            self._bpf.attach()
        except BpfError as error:
            raise load_error(error) from error
        self._reloads += 1

    def spawn(self, pid: int, cell: Cell, message: Message) -> None:
        """Registers a command's cgroup, then sends `message` to its cell."""
        tree = cast("Message | None", message.get("tree"))
        if (
            tree is not None
            and (job := self._register(tree, cast("int", message["account"]))) is not None
        ):
            self._jobs[pid] = job
            message = {**message, "tree": {**tree, "kernel_slot": job.slot}}
        super().spawn(pid, cell, message)

    def _register(self, tree: Message, account: int) -> _Job | None:
        """Registers a process tree; returns None if it has to use the freezer."""
        usage_file = cast("dict[str, str]", tree["hold"]).get("usage", "")
        cgroup, name = os.path.split(usage_file)
        if name != "cpu.stat":
            _log.warning("a command uses the freezer, because it has no cgroup v2 directory")
            return None
        try:
            cores = cast("int", tree["cores"])
            return _Job(self._bpf.register(Path(cgroup), account, cores), cgroup)
        except (BpfError, OSError) as error:
            if os.path.isdir(cgroup):  # Otherwise the command has already exited.
                _log.warning("a command uses the freezer, because registration failed: %s", error)
            return None

    def on_kill(self, pid: int) -> None:
        """Releases a command from the auction, because a task that never runs cannot exit."""
        if (job := self._jobs.get(pid)) is None:
            return
        # Kill it first, so that it cannot run unmetered if its supervisor is unresponsive.
        with suppress(OSError):
            write_kernel_file(f"{job.cgroup}/cgroup.kill", "1")
        self._bpf.release(job.slot)

    def unassign(self, pid: int) -> None:
        self.on_kill(pid)
        if (job := self._jobs.pop(pid, None)) is not None:
            self._bpf.free(job.slot)

    def close(self) -> None:
        """Kills any remaining commands, stops the cells and unloads the scheduler."""
        with self._bpf:
            for pid in self._jobs:
                self.on_kill(pid)
            super().close()
