"""Keeps a sandbox's disk until its owner or its timeout ends it.

When its VM ends for another reason, a new process continues the job from that disk. If that cannot
run, the sandbox is *stopped*: paused and pending, so that it pays nothing until it is resumed.

At each exit, `settle` decides whether the job goes on, and `carry_on` creates its next process. A
*checkpoint* has the VM's memory, so the guest's processes continue. Without one, it boots again.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.schema import tenant_disk_bytes
from maxwell.engine.core.spending_limits import owner_exhausted
from maxwell.engine.drivers.vm.launch_setup import has_manifest
from maxwell.engine.drivers.vm.suspension import delete_checkpoint
from maxwell.errors import MaxwellError, NodeError, VmError
from maxwell.market.grants.token import PREFIX, grant_of
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.services.sandbox_owners import is_over
from maxwell.node.services.tenants import check_tenant_capacity, check_tenant_vm, paused_bytes
from maxwell.node.storage.checkpoints import CHECKPOINTS_DIR, apply_continuation, continuation_of
from maxwell.records.exit_status import ExitStatus
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from maxwell.config import AssignedJob, ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.storage.state import PersistentState
    from maxwell.runtimes.vm.kept_disks import LiveDisk

STABLE_NS: Final = 60 * NS_PER_S
"""A sandbox that fails this soon after a restart is stopped."""
_DELETING_CAUSES: Final = frozenset({"kill_requested", "timeout", "run_ended"})
_COMMAND_CAUSES: Final = frozenset({"exited", "signal", "wrong_answer", "judge_failed"})


class SandboxKeeper:
    """Owns the sandboxes' disks. `processes` yields all jobs, and `kill` ends one for good."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        state: Path,
        processes: Callable[[], Iterable[ProcessConfig]],
        kill: Callable[[ProcessEntry, ExitStatus], None],
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._checkpoints = state / CHECKPOINTS_DIR
        self._processes = processes
        self._kill = kill
        self._kept_until_s: dict[ProcessEntry, float] = {}  # When each stopped sandbox is ended.
        engine.pauses.before_resume = self._before_resume

    def add(self, entry: ProcessEntry) -> None:
        """Gives a new sandbox a disk directory, or reclaims that of one from the previous boot."""
        if (sandbox := entry.config.sandbox) is None or (vm := entry.vm) is None:
            return
        try:
            vm.disk = self._open_disk(entry, sandbox.disk)
        except OSError as error:
            self._stop(entry, f"cannot open its disk: {error.strerror}; fix that on the node")
            return
        if entry.job.continuation is None:  # It is new. The rest checks a recovered one.
            return
        if vm.checkpoint is not None and not has_manifest(vm.checkpoint):
            _drop_memory(entry)
            entry.job = replace(entry.job, restarts=max(1, entry.job.restarts))
        if entry.job.restarts and not _has_files(entry):
            self._end(entry, "it has no disk to restart from")
        elif sandbox.stop_reason:
            entry.job = replace(entry.job, stop_reason=sandbox.stop_reason)
            self._kept_until_s[entry] = sandbox.kept_until_s
        else:
            try:
                self._check_permission(entry, runs=not entry.job.is_paused_by_user)
            except MaxwellError as error:  # Not stored, because the next boot checks again.
                reason = f"{error.message}; {error.hint}; its files are kept until then"
                _mark_stopped(entry, reason)
                self._engine.warn(f"{entry.name} is paused: {entry.job.stop_reason}")

    def _open_disk(self, entry: ProcessEntry, name: str) -> LiveDisk:
        from maxwell.runtimes.vm.kept_disks import DiskOwner, LiveDisk

        owner = DiskOwner(job=entry.name, directory="")
        if entry.config.is_tenant:
            group = f"sandboxes {grant_of(entry.config.account)}"
            bytes_max = tenant_disk_bytes(self._engine.config)
            owner = replace(owner, group=group, group_bytes_max=bytes_max)
        name = name or f"sandbox-{secrets.token_hex(6)}"
        _configure(entry, disk=name)
        return LiveDisk(owner, name)

    def _check_permission(self, entry: ProcessEntry, *, runs: bool) -> None:
        node, config = self._engine.config, entry.config
        if config.is_tenant and entry.vm is not None:
            check_tenant_vm(node, config, is_emulated=entry.vm.is_emulated)
            if runs:
                others = (other for other in self._processes() if other.name != entry.name)
                check_tenant_capacity(node, config, others, paused_bytes(self._engine, config))

    def _before_resume(self, entry: ProcessEntry) -> None:
        if (sandbox := entry.config.sandbox) is None or (vm := entry.vm) is None:
            return
        if entry.owner is not None and is_over(entry.owner):
            raise NodeError(f"cannot resume sandbox {entry.name}: its job is ending", code="MX2005")
        self._check_permission(entry, runs=True)
        try:
            vm.disk = vm.disk or self._open_disk(entry, sandbox.disk)
        except OSError as error:
            raise VmError(entry.job.stop_reason, code="MX2105") from error
        entry.job = replace(entry.job, stop_reason="")
        _configure(entry, stop_reason="", kept_until_s=0.0)
        self._kept_until_s.pop(entry, None)

    def poll(self) -> None:
        """Ends the sandboxes that have been stopped for too long."""
        for entry, until_s in list(self._kept_until_s.items()):
            if until_s <= self._engine.clock.source.wall_s():
                self._end(entry, "it could not run, and was not resumed in time")

    def _end(self, entry: ProcessEntry, reason: str) -> None:
        self._kept_until_s.pop(entry, None)
        self._kill(entry, ExitStatus("lost", "start_failed", reason))

    def settle(self, entry: ProcessEntry) -> bool:
        """Returns True if an exited process needs `carry_on`, and otherwise gives up its disk.

        After a deliberate end, the disk is deleted. Otherwise it is left for `maxwell recover`.
        """
        vm, status = entry.vm, entry.exit_status
        if entry.config.sandbox is None or vm is None or status is None:
            return False
        from maxwell.runtimes.vm.disk.directory import remove_base
        from maxwell.runtimes.vm.kept_disks import RETENTION_DAYS

        self._kept_until_s.pop(entry, None)
        vm.is_preserved &= entry.job.kill_reason is None  # A kill overrides a stored checkpoint.
        # E2B's sandboxes run the agent's `idle`. If any other command exits, its sandbox is done.
        is_done = status.cause in _COMMAND_CAUSES and entry.config.command[1:] != ("idle",)
        if entry.job.kill_reason is None and (
            vm.is_preserved or (_has_files(entry) and not is_done)
        ):
            return True
        if vm.disk is None or is_done or status.cause in _DELETING_CAUSES:
            delete_checkpoint(entry)
            if vm.disk is not None:
                vm.disk.remove()
            return False
        _drop_memory(entry)
        remove_base(vm.disk.path)
        if vm.disk.keep():
            reason = (
                f"{status.reason}; its files are kept for {RETENTION_DAYS} days, and the node's "
                f"operator can get them with `maxwell recover {vm.disk.path.name} --to DIR`"
            )
            entry.exit_status = replace(status, reason=reason)
        return False

    def carry_on(self, entry: ProcessEntry, *, is_deferred: bool) -> ProcessEntry | None:
        """Replaces an exited process. A deferred one continues in the next boot instead."""
        vm, engine = entry.vm, self._engine
        assert vm is not None
        if not vm.is_preserved:  # Its VM has failed, instead of being written to disk.
            self._handle_failure(entry)
        state = continuation_of(entry)
        if not entry.placed and entry.job.continuation is not None:
            state = replace(entry.job.continuation, checkpoint=state.checkpoint)
        if entry.job.stop_reason and entry.config.funding.is_refilled:
            state = replace(state, balance_credits=entry.config.funds_uj, is_paused=False)
        job = entry.job.for_resume(entry.bill.usage, state)
        self._persistent.save_successor(entry, job, now_ns=engine.clock.elapsed_ns)
        engine.forget(entry)
        until_s = self._kept_until_s.pop(entry, None)
        if is_deferred:
            if vm.disk is not None and vm.checkpoint is not None:
                # A recovery must not change the drives of a checkpoint.
                self._persistent.store.after_commit(vm.disk.remove)
            return None
        new = engine.add(entry.config, entry.admitted, job, number=entry.number)
        apply_continuation(new, self._checkpoints)
        assert new.vm is not None
        new.vm.disk = vm.disk
        if until_s is not None:
            self._kept_until_s[new] = until_s
        return new

    def _handle_failure(self, entry: ProcessEntry) -> None:
        """Drops an unusable checkpoint, and stops the sandbox if a restart would not help."""
        vm, status = entry.vm, entry.exit_status
        assert vm is not None
        assert status is not None
        had_memory = bool(vm.state or vm.checkpoint)  # It has run, in this process or before.
        is_stable = not entry.job.restarts or entry.ended_ns - entry.registered_ns >= STABLE_NS
        is_unusable = status.cause == "restore_failed"  # Its checkpoint could not be loaded.
        if had_memory and (is_unusable or vm.checkpoint is None or not has_manifest(vm.checkpoint)):
            _drop_memory(entry)
            entry.job = replace(entry.job, restarts=entry.job.restarts + 1)
            self._engine.warn(f"{entry.name} lost its processes: {status.reason}")
            _warn_of_loss(entry, status.reason)
        # It boots from its disk after a shutdown, or once a bad checkpoint is gone. It is stopped
        # if it lacks funds, keeps a bad checkpoint, never ran, or has just been restarted.
        if status.cause == "node_shutdown" or (is_unusable and vm.checkpoint is None):
            return
        if status.outcome == "bankrupt":
            remedy = "raise its limit" if entry.limit_reached else _funding_advice(entry.config)
            assert entry.config.sandbox is not None
            job = self._engine.processes.by_name.get(name := entry.config.sandbox.owner)
            if owner_exhausted(self._engine.economy.ledger, job):
                remedy = f"add funds with `maxwell fund {name} ENERGY`"
            self._stop(entry, f"{status.reason}; the node's operator can {remedy}")
        elif is_unusable or not (had_memory and is_stable):
            self._stop(entry, status.reason)

    def _stop(self, entry: ProcessEntry, why: str) -> None:
        from maxwell.runtimes.vm.kept_disks import RETENTION_DAYS

        until_s = self._engine.clock.source.wall_s() + RETENTION_DAYS * 86_400
        date = datetime.fromtimestamp(until_s, UTC).isoformat(timespec="minutes")
        _mark_stopped(entry, f"{why}; its files are kept until {date}")
        self._kept_until_s[entry] = until_s
        _configure(entry, stop_reason=entry.job.stop_reason, kept_until_s=until_s)


def _warn_of_loss(entry: ProcessEntry, reason: str) -> None:
    """Replaces this boot's previous warning, because a sandbox can restart any number of times."""
    with suppress(ValueError):
        entry.warnings.remove(entry.job.loss_warning)
    entry.job = replace(entry.job, loss_warning=f"it lost its processes: {reason}")
    entry.warnings.insert(0, entry.job.loss_warning)


def _mark_stopped(entry: ProcessEntry, reason: str) -> None:
    entry.job = replace(entry.job, stop_reason=reason, paused_by=entry.job.paused_by or "holder")


def _funding_advice(config: AssignedJob) -> str:
    if config.home_account:
        return "add funds to the account or grant of its job"
    if grant := grant_of(config.account):
        return f"add funds with `maxwell grant limit {grant.removeprefix(PREFIX)} --energy TOTAL`"
    if config.account == DEFAULT_ACCOUNT:
        return "raise `maxwell up --power` or `--budget`"
    return f"add funds with `maxwell account fund {config.account} ENERGY`"


def _configure(entry: ProcessEntry, **changes: object) -> None:
    assert entry.config.sandbox is not None
    entry.config = replace(entry.config, sandbox=replace(entry.config.sandbox, **changes))


def _has_files(entry: ProcessEntry) -> bool:
    from maxwell.runtimes.vm.disk.directory import is_recoverable

    vm = entry.vm
    assert vm is not None
    return vm.disk is None or vm.checkpoint is not None or is_recoverable(vm.disk.path)


def _drop_memory(entry: ProcessEntry) -> None:
    """Deletes a sandbox's checkpoint, unless that would lose the only copy of its files."""
    from maxwell.runtimes.vm.disk.directory import salvage_drives

    if (vm := entry.vm) is not None and vm.disk is not None and vm.checkpoint is not None:
        with suppress(OSError):
            salvage_drives(vm.checkpoint, vm.disk.path)
            delete_checkpoint(entry)
