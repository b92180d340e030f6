"""Suspends and resumes VMs for the cluster, which moves them between nodes."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING, Final

from maxwell.daemon.rpc import messages
from maxwell.daemon.storage.checkpoints import CLUSTER_CHECKPOINTS_DIR
from maxwell.engine.drivers.vm.suspension import suspend_error

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.errors import VmError

NOTES_MAX: Final = 20
"""A process with this many warnings receives no further notes about failed moves."""


def suspend_vm(
    engine: AuctionEngine, entry: ProcessEntry, respond: Callable[[messages.Result], None]
) -> None:
    """Handles `SuspendVm`. Calls `respond` once the VM is on disk, or has failed to get there.

    Raises:
        VmError: MX2105 if the process cannot be moved.
    """
    vm = entry.vm
    if vm is None or engine.vms is None:
        raise suspend_error(entry, "it is not a VM")
    if entry.is_attached:
        raise suspend_error(entry, "a client is attached to its standard input")

    def on_done(error: VmError | None) -> None:
        if error is None:
            respond(messages.VmSuspended(str(vm.checkpoint), vm.checkpoint_bytes))
        else:
            respond(messages.ErrorResult(error.code, error.message, error.hint))

    engine.vms.hold(entry, "move", on_done)


def resume_vm(engine: AuctionEngine, entry: ProcessEntry, note: str) -> None:
    """Handles `ResumeVm`."""
    if note and note not in entry.warnings and len(entry.warnings) < NOTES_MAX:
        entry.warnings.append(note)
    if engine.vms is not None:
        engine.vms.release(entry)


def hand_over_checkpoint(entry: ProcessEntry, state: Path) -> None:
    """Gives the checkpoint of a cluster job that stopped with the daemon to the cluster."""
    if entry.vm is None or (checkpoint := entry.vm.checkpoint) is None:
        return
    from maxwell.vm.images.store import find_image
    from maxwell.vm.images.usage import pin_image

    target = state / CLUSTER_CHECKPOINTS_DIR / f"pid-{entry.number}"
    try:
        target.parent.mkdir(mode=0o700, exist_ok=True)
        checkpoint.rename(target)
        if (image := find_image(entry.admitted.digest)) is not None:
            pin_image(image.path, target)
    except OSError:
        shutil.rmtree(checkpoint, ignore_errors=True)  # The job follows its restart policy.
