"""Stores what a VM needs to continue after a restart of the daemon.

The checkpoint is a directory in the state directory. The process's row in the database refers to
it, and has the balance and the bill so far. That part is the *continuation*, with which a judge
also takes over from its command.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.engine.core.job import Continuation
from maxwell.engine.core.process_reports import process_record, total_record
from maxwell.engine.drivers.vm.launch_setup import has_manifest
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.run_metrics import ProcessRecord

CHECKPOINTS_DIR: Final = "checkpoints"
CLUSTER_CHECKPOINTS_DIR: Final = "cluster.checkpoints"
"""The directory, in the state directory, for the checkpoints that the cluster owns."""


class PausedVm(msgspec.Struct, frozen=True, kw_only=True):
    """The checkpoint of a VM that its user has paused, which outlasts a crash of the daemon."""

    checkpoint: str
    """The name of the checkpoint's directory."""
    backend: str
    is_emulated: bool
    launched_s: float
    """When the VM's time limit began to run in this boot, as Unix time."""
    disk_mtime_ns: int

    def is_intact(self, state: Path) -> bool:
        """Returns whether it is complete, and no runner or `maxwell recover` has used it."""
        path = state / CHECKPOINTS_DIR / self.checkpoint
        return has_manifest(path) and _disk_mtime_ns(path) == self.disk_mtime_ns

    def continuation(self, usage: ProcessRecord, balance_credits: int) -> Continuation:
        return Continuation(
            usage=usage,
            balance_credits=balance_credits,
            backend=self.backend,
            is_emulated=self.is_emulated,
            checkpoint=self.checkpoint,
        )


def paused_vm_of(entry: ProcessEntry, now_ns: int, wall_s: float) -> PausedVm | None:
    """Returns the checkpoint that a process would continue from after a crash, if any."""
    vm = entry.vm
    if vm is None or vm.checkpoint is None or not entry.awaits_resume or entry.is_attached:
        return None
    return PausedVm(
        checkpoint=vm.checkpoint.name,
        backend=vm.backend,
        is_emulated=vm.is_emulated,
        launched_s=wall_s - (now_ns - (entry.launch.launched_ns or now_ns)) / NS_PER_S,
        disk_mtime_ns=_disk_mtime_ns(vm.checkpoint),
    )


def _disk_mtime_ns(checkpoint: Path) -> int:
    from maxwell.runtimes.vm.spec import DISK

    with suppress(OSError):
        return (checkpoint / DISK).stat().st_mtime_ns
    return 0


def give_to_cluster(checkpoint: Path, state: Path, number: int, image_digest: str) -> None:
    """Gives the checkpoint of process `number` to the cluster, which decides where it runs."""
    from maxwell.runtimes.vm.images.store import find_image
    from maxwell.runtimes.vm.images.usage import pin_image

    target = state / CLUSTER_CHECKPOINTS_DIR / f"pid-{number}"
    try:
        target.parent.mkdir(mode=0o700, exist_ok=True)
        checkpoint.rename(target)
        if (image := find_image(image_digest)) is not None:
            pin_image(image.path, target)
    except OSError:
        shutil.rmtree(checkpoint, ignore_errors=True)  # The job follows its restart policy.


def continuation_of(entry: ProcessEntry) -> Continuation:
    """Returns the state of a VM that has ended with `is_preserved` set."""
    vm = entry.vm
    assert vm is not None
    return Continuation(
        usage=total_record(process_record(entry), entry.job.earlier_usage),
        balance_credits=entry.funds.returned_credits - entry.funds.parked_credits,
        backend=vm.backend,
        is_emulated=vm.is_emulated,
        checkpoint="" if vm.checkpoint is None else vm.checkpoint.name,
        checkpoint_bytes=vm.checkpoint_bytes,
        is_paused=vm.is_broke,
        judged_exit=entry.job.judged_exit,
        lacked_memory=entry.job.command_lacked_memory,
    )


def judge_continuation(
    config: ProcessConfig, usage: ProcessRecord, judged_exit: ExitStatus | None
) -> Continuation:
    """Returns the state with which a judge starts. It gets what its job left of fixed funds."""
    credits = config.funds_uj if config.funding.is_refilled else usage.returned_credits
    return Continuation(usage=usage, balance_credits=credits, judged_exit=judged_exit)


def apply_continuation(entry: ProcessEntry, directory: Path = Path()) -> None:
    """Gives a new process its job's balance and warnings, and any checkpoint in `directory`."""
    continuation = entry.job.continuation
    assert continuation is not None, "BUG: the process continues no attempt"
    entry.funds.reduced_funds_uj = max(1, continuation.balance_credits)
    entry.warnings = list(continuation.usage.warnings)
    if continuation.checkpoint and (vm := entry.vm) is not None:
        vm.checkpoint = directory / continuation.checkpoint
        vm.checkpoint_bytes, vm.is_broke = continuation.checkpoint_bytes, continuation.is_paused


def remove_stale_checkpoints(directory: Path, kept: Iterable[Continuation | None]) -> None:
    """Deletes the checkpoints that a crash has left, or that no longer belong to a job."""
    names = {continuation.checkpoint for continuation in kept if continuation is not None}
    with suppress(OSError):
        for path in directory.iterdir():
            if path.name not in names:
                shutil.rmtree(path, ignore_errors=True)
