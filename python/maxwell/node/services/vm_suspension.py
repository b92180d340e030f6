"""Suspends VMs for a restart of the daemon, or for the cluster, which moves them between nodes."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from maxwell.engine.drivers.vm.suspension import suspend_error
from maxwell.node.rpc import messages
from maxwell.node.storage.checkpoints import continuation_of, give_to_cluster
from maxwell.records.exit_status import NODE_SHUTDOWN

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.errors import VmError
    from maxwell.node.storage.state import PersistentState

NOTES_MAX: Final = 20
"""A process with this many warnings receives no further notes about failed moves."""

_log = logging.getLogger(__name__)


class VmSuspender:
    """Writes VMs to disk, and records those that the next boot continues.

    Attributes:
        preserved: the VMs that shutdown has stored. Their accounts and files are still in use.
    """

    def __init__(self, engine: AuctionEngine, persistent: PersistentState, state: Path) -> None:
        assert engine.vms is not None, "the daemon has a VM driver"
        self._engine = engine
        self._driver = engine.vms
        self._persistent = persistent
        self._state = state
        self.preserved: Final[list[ProcessConfig]] = []

    def suspend(self, entry: ProcessEntry, respond: Callable[[messages.Result], None]) -> None:
        """Handles `SuspendVm`. Calls `respond` once the VM is on disk, or has failed to get there.

        Raises:
            VmError: MX2105 if the process cannot be moved.
        """
        if (vm := entry.vm) is None:
            raise suspend_error(entry, "it is not a VM")
        if entry.sandboxes.active:
            raise suspend_error(entry, "its sandboxes cannot move with it")
        if entry.is_attached:
            raise suspend_error(entry, "a client is attached to its standard input")

        def on_done(error: VmError | None) -> None:
            if error is None:
                respond(messages.VmSuspended(str(vm.checkpoint), vm.checkpoint_bytes))
            else:
                respond(messages.ErrorResult(error.code, error.message, error.hint))

        self._driver.hold(entry, "move", on_done)

    def resume(self, entry: ProcessEntry, note: str) -> None:
        """Handles `ResumeVm`."""
        if note and note not in entry.warnings and len(entry.warnings) < NOTES_MAX:
            entry.warnings.append(note)
        self._driver.release(entry)

    def preserve(self, entry: ProcessEntry) -> bool:
        """Starts storing a VM at shutdown; returns False if it is treated like any command."""
        if entry.vm is None or entry.is_attached or entry.exit_status is not None:
            return False
        if entry.placed:
            _log.warning("writing the VM %s to disk, so that it can continue later", entry.name)
            self._driver.preserve(entry)
        elif entry.job.epoch and entry.vm.checkpoint is not None:
            # A moved VM is waiting for funds.
            entry.vm.is_preserved = True
            self._engine.placement.kill(entry.name, NODE_SHUTDOWN)
        else:
            return False
        return True

    def store(self, entry: ProcessEntry) -> bool:
        """Stores an exited process if the next boot continues it; returns whether it does."""
        if entry.vm is None or not entry.vm.is_preserved:
            return False
        if entry.job.epoch:
            if (checkpoint := entry.vm.checkpoint) is not None:
                give_to_cluster(checkpoint, self._state, entry.number, entry.admitted.digest)
            return False
        job = entry.job.for_resume(entry.bill.usage, continuation_of(entry))
        self._persistent.save_successor(entry, job, now_ns=self._engine.clock.elapsed_ns)
        self.preserved.append(entry.config)
        return True
