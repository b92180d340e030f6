"""Keeps the disk of a VM whose files did not all reach the host, and reports that as a failure."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.engine.core.process_state import ExitStatus

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.drivers.vm.state_machine import VmMonitor

_RESCHEDULED: Final = frozenset({"node_shutdown", "migrated", "reassigned"})
"""The causes on which the next boot or the cluster acts, so that they must not be replaced."""
_MISSING: Final = "some results not copied back"


class VmResults:
    """Owns the disk directory of one attempt of a VM.

    Args:
        entry: the VM.
        cwd: its working directory on the host.
        record_prefix: identifies the daemon's boot, if there is a daemon.

    Attributes:
        monitor: the VM's state machine, once it has a runner.

    Raises:
        OSError: the directory cannot be created.
    """

    def __init__(self, entry: ProcessEntry, cwd: str, record_prefix: str = "") -> None:
        from maxwell.vm.kept_disks import DiskOwner, LiveDisk

        config, group = entry.config, ""
        if config.is_tenant:
            group = f"tenant {config.directory_id.partition('-')[0] or config.account}"
        elif entry.restarts:
            group = f"job {config.account} {entry.name}"
        owner = DiskOwner(
            job=entry.name,
            directory=cwd,
            attempt=f"{record_prefix}{entry.pid}",
            upload=config.directory_id,
            group=group,
        )
        self._entry = entry
        self.disk: Final = LiveDisk(owner)
        self.monitor: VmMonitor | None = None

    def settle(
        self, engine: EngineContext, status: ExitStatus, *, is_standalone: bool = False
    ) -> ExitStatus:
        """Keeps or deletes the disk of a VM that has ended, and returns its final status."""
        entry, monitor = self._entry, self.monitor
        if monitor is None or not monitor.has_unsaved_files:
            self.disk.remove()
            if status.outcome == "bankrupt" and monitor is not None and monitor.phase == "starting":
                why = "it could not pay for starting its VM and copying its files in"
                return replace(status, reason=f"{status.reason}; {why}, so its command never ran")
            return status
        remedy = _remedy(entry.config, self.disk.path.name if self.disk.keep() else "")
        if entry.epoch:
            remedy += f" (on host {os.uname().nodename})"
        text = f"{_MISSING} ({monitor.missing}): {monitor.explain_loss(status)}; {remedy}"
        may_restart = bool(entry.epoch) or entry.config.restart != "never"
        if not is_standalone or status.outcome == "lost":
            engine.warn(f"{entry.name}: {text}")  # A summary or a restart hides the reason.
        if status.outcome == "lost" or (may_restart and status.cause in _RESCHEDULED):
            entry.warnings.append(text)
            return status
        return ExitStatus("lost", "results_missing", text)


def crash_warning(config: ProcessConfig, record_prefix: str, pid: int) -> str:
    """Says how to recover the files of a VM that a daemon's crash ended; empty without a disk."""
    from maxwell.vm.kept_disks import kept_disks

    for disk in kept_disks():
        if disk.owner.attempt == f"{record_prefix}{pid}":
            return f"{_MISSING}; {_remedy(config, disk.path.name)}"
    return ""


def _remedy(config: ProcessConfig, disk: str) -> str:
    from maxwell.vm.kept_disks import RETENTION_DAYS

    if not disk:
        return "it has no disk to recover them from"
    action = f"run `maxwell recover {disk}`"
    if config.directory_id:
        action = f"ask the node's operator to {action}, then download the results again"
    return f"its disk is kept for {RETENTION_DAYS} days: {action}"
