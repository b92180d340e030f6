"""Keeps the disk of a VM whose files did not all reach the host, and reports that as a failure."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.schema import tenant_disk_bytes
from maxwell.engine.drivers.vm.state_machine import RESCHEDULED
from maxwell.records.exit_status import ExitStatus

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.drivers.vm.state_machine import VmMonitor
    from maxwell.runtimes.vm.kept_disks import DiskOwner, KeptDisk

_MISSING: Final = "some results not copied back"


class VmResults:
    """Owns the disk directory of one attempt of a VM.

    Args:
        cwd: the VM's working directory on the host.
        record_prefix: identifies the daemon's boot, if there is a daemon.

    Attributes:
        monitor: the VM's state machine, once it has a runner.

    Raises:
        OSError: the directory cannot be created.
    """

    def __init__(
        self, engine: EngineContext, entry: ProcessEntry, cwd: str, record_prefix: str = ""
    ) -> None:
        from maxwell.runtimes.vm.kept_disks import DiskOwner, LiveDisk

        config, group = entry.config, ""  # The kept disks of a group share one limit.
        if config.is_tenant:
            group = f"tenant {config.directory_id.partition('-')[0] or config.account}"
        elif entry.job.restarts:
            group = f"job {config.account} {entry.name}"
        self._owner = DiskOwner(
            job=entry.name,
            directory=cwd,
            attempt=_attempt(record_prefix, entry.pid),
            upload=config.directory_id,
            group=group,
            group_bytes_max=tenant_disk_bytes(engine.config) if config.is_tenant else None,
            is_cluster_job=entry.job.is_cluster_job,
        )
        self._engine = engine
        self._entry = entry
        self._is_restored = entry.vm is not None and entry.vm.checkpoint is not None
        self.disk: Final = (entry.vm and entry.vm.disk) or LiveDisk(self._owner)
        self.monitor: VmMonitor | None = None

    def settle(self, status: ExitStatus, *, is_standalone: bool = False) -> ExitStatus:
        """Keeps or deletes the disk of a VM that has ended, and returns its final status."""
        entry, monitor = self._entry, self.monitor
        if entry.config.sandbox is not None:
            return status  # The daemon owns its disk.
        if not self._has_unsaved_files(status):
            self.disk.remove()
            if status.outcome == "bankrupt" and monitor is not None and monitor.phase == "starting":
                why = "it could not pay for starting its VM and copying its files in"
                return replace(status, reason=f"{status.reason}; {why}, so its command never ran")
            return status
        remedy = _remedy(self._owner, self.disk.path.name if self.disk.keep() else "")
        if monitor is not None and monitor.has_run:
            text = f"{_MISSING} ({monitor.missing}): {monitor.explain_loss(status)}; {remedy}"
        else:
            missing = "any changes that were not copied before its pause"
            text = f"{_MISSING} ({missing}): ended before it resumed ({status.reason}); {remedy}"
        may_restart = entry.job.is_cluster_job or entry.config.restart != "never"
        if not is_standalone or status.outcome == "lost":
            self._engine.warn(f"{entry.name}: {text}")  # A summary or a restart hides the reason.
        if status.outcome == "lost" or (may_restart and status.cause in RESCHEDULED):
            entry.warnings.append(text)
            return status
        return ExitStatus("lost", "results_missing", text)

    def _has_unsaved_files(self, status: ExitStatus) -> bool:
        monitor = self.monitor
        if monitor is not None and monitor.has_run:
            return monitor.has_unsaved_files
        # A lost job has already failed, and another node may still restore its checkpoint.
        return self._is_restored and status.cause not in RESCHEDULED and status.outcome != "lost"


def crashed_disks(record_prefix: str, pids: Iterable[int]) -> dict[int, KeptDisk]:
    """Returns the disks that a daemon's crash has left, by the pid of their VM."""
    from maxwell.runtimes.vm.kept_disks import kept_disks

    disks = {disk.owner.attempt: disk for disk in reversed(kept_disks())}  # The newest wins.
    return {pid: disk for pid in pids if (disk := disks.get(_attempt(record_prefix, pid)))}


def crash_warning(disk: KeptDisk) -> str:
    """Says how to recover the files of a VM that a daemon's crash ended."""
    return f"{_MISSING}; {_remedy(disk.owner, disk.path.name)}"


def _attempt(record_prefix: str, pid: int) -> str:
    # The next boot may reach the state directory by another path.
    return f"{record_prefix and os.path.realpath(record_prefix)}{pid}"


def _remedy(owner: DiskOwner, disk: str) -> str:
    from maxwell.runtimes.vm.kept_disks import RETENTION_DAYS

    if not disk:
        return "it has no disk to recover them from"
    action = f"run `maxwell recover {disk}`"
    if owner.is_cluster_job:
        action += f"{'' if owner.upload else ' with `--to DIR`'} on host {os.uname().nodename}"
    if owner.upload:
        action = f"ask the node's operator to {action}, then download the results again"
    return f"its disk is kept for {'up to ' if owner.group else ''}{RETENTION_DAYS} days: {action}"
