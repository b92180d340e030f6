"""Moves and resumes this node's VM jobs. A *checkpoint* is a suspended VM's state on disk.

In a move, `VmSender` has the engine suspend the VM, whose state is then `held`, and adds the
checkpoint to `store` only once the target has it. `_check` ends a held VM whose checkpoint is in
`store`, and resumes any other. `on_exit` then returns that checkpoint for the job's row.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.state_schema import VmCheckpoint
from maxwell.cluster.jobs.engine_submission import latest_pid, submit_attempt
from maxwell.cluster.jobs.error_boundary import as_job_error, log
from maxwell.cluster.jobs.vms import checkpoint_store
from maxwell.cluster.jobs.vms.backends import prepare_host
from maxwell.cluster.jobs.vms.images import VmImages
from maxwell.cluster.jobs.vms.receiver import VmReceiver
from maxwell.cluster.jobs.vms.sender import VmSender
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.rpc import messages
from maxwell.node.storage.checkpoints import CHECKPOINTS_DIR, CLUSTER_CHECKPOINTS_DIR
from maxwell.runtimes.vm.images.store import resolve_image
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from maxwell.cluster.core.actions import MoveVm
    from maxwell.cluster.core.attempts import MoveFailure
    from maxwell.cluster.core.state_schema import JobRow, VmJob
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.config import ProcessConfig
    from maxwell.node.http.engine_client import EngineClient, ProcessWatch
    from maxwell.records.api.models import Process

START_POLL_S: Final = 0.2
STATUS_POLL_S: Final = 2.0
SWEEP_INTERVAL_S: Final = 1.0
_FAILURES: Final[dict[str, MoveFailure]] = {  # By error code. Any other counts as `transfer`.
    "MX2101": "unsupported",
    "MX2102": "unsupported",
    "MX2104": "unsupported",
    "MX2106": "incompatible",
}
_UNUSABLE: Final = ("MX2105", "MX2106")  # The checkpoint is invalid, or incompatible here.


class VmExit(NamedTuple):
    """How a VM job continues after its local process has exited."""

    checkpoint: VmCheckpoint | None = None
    event: str = ""


class _RunningVm:
    """The status of a VM's process, as last observed by this node."""

    def __init__(self) -> None:
        self.status: Process | None = None
        """The latest status before the exit, which clears the balance."""
        self.has_started = False
        self.startup_ms = 0
        """The process's age when it was last seen waiting to start."""
        self.moves: asyncio.Queue[MoveVm] = asyncio.Queue()
        self.sent: MoveVm | None = None
        """The move whose target has the checkpoint."""


class LocalVms:
    """Prepares, resumes and moves this node's VM jobs, and deletes unneeded checkpoints."""

    def __init__(self, member: MemberContext, engine: EngineClient, state: Path) -> None:
        self._member, self._engine = member, engine
        self._engine_checkpoints = state / CHECKPOINTS_DIR
        self.store: Final = checkpoint_store.CheckpointStore(state / CLUSTER_CHECKPOINTS_DIR)
        self.images: Final = VmImages(member)
        self.sender: Final = VmSender(member, engine, self.store)
        self.receiver: Final = VmReceiver(member, self.store, self.images)
        self._running: dict[tuple[str, int], _RunningVm] = {}
        """By job name and fencing token."""

    # Starting.

    async def prepare(self, row: JobRow) -> str:
        """Fetches what a VM needs, so that a failure leaves the job to another node.

        Returns the digest of its image.
        """
        assert row.vm is not None
        await prepare_host(row)
        if row.vm.image:
            sources = self._member.files.sources_of(row)
            return (await self.images.fetch(row.vm.image, sources)).digest
        digest = (await asyncio.to_thread(resolve_image, "")).digest
        self._member.reconciler.amend(row.name, row.id, vm_rows.set_image(digest))
        return digest

    async def resume(self, checkpoint: VmCheckpoint, request: messages.Submit) -> ProcessWatch:
        """Submits a process that continues from this node's copy of a checkpoint."""
        directory = self._engine_checkpoints / f"incoming-{checkpoint.id}"
        earlier_pid = await latest_pid(self._engine, request.processes[0].name)
        await asyncio.to_thread(self.store.take, checkpoint.id, directory)
        try:
            request = replace(request, checkpoint=str(directory))
            return await submit_attempt(self._engine, request, earlier_pid)
        except MaxwellError as error:
            if self._engine.ended.is_set():
                pass  # The VM may have run. The engine deletes the directory when it starts.
            elif error.code in _UNUSABLE:
                await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
            else:
                await asyncio.to_thread(self.store.add, checkpoint.id, directory)
            raise

    async def on_resume_failed(self, row: JobRow, error: MaxwellError, *, is_final: bool) -> None:
        """Records that the engine did not accept a checkpoint. `is_final` deletes this copy."""
        assert row.vm_checkpoint is not None
        text = f"Could not resume on node {self._member.name}: {error.message}."
        self._member.reconciler.amend(row.name, row.id, vm_rows.add_event(text))
        if is_final:
            await asyncio.to_thread(self.store.remove, row.vm_checkpoint.id)

    # Running.

    def move(self, action: MoveVm) -> None:
        """Queues a move, which starts once the VM is running."""
        key = action.row.name, action.row.fence
        self._running.setdefault(key, _RunningVm()).moves.put_nowait(action)

    async def supervise(self, name: str, fence: int) -> None:
        """Tracks a job's VM and carries out its moves until cancelled. Ignores other jobs."""
        member = self._member
        await member.rows.wait_until(lambda: member.is_connected or name in member.reconciler.jobs)
        row = member.reconciler.jobs.get(name)
        if row is None or row.vm is None or row.fence != fence:
            return
        vm = self._running.setdefault((name, fence), _RunningVm())
        while True:
            with suppress(MaxwellError):  # The process has exited, or the engine's disk is full.
                await self._check(row, vm)
            if not vm.has_started:
                await asyncio.sleep(START_POLL_S)
                continue
            with suppress(TimeoutError):
                await self._move(await asyncio.wait_for(vm.moves.get(), STATUS_POLL_S), vm)

    async def _check(self, row: JobRow, vm: _RunningVm) -> None:
        """Observes a VM between moves, and completes or undoes a move that has stopped.

        The decision depends only on the disk, so it survives a crash of the API process.
        """
        status = await self._refresh(row.name, vm)
        if status.state == "pending":
            vm.startup_ms = status.age_ms
        if status.vm_state and not vm.has_started:
            vm.has_started = True
            self._mark_resumed(row)
        if status.vm_state != "held":
            return
        if self.store.find(row.id, row.fence):
            reason = "its VM was suspended to move to another node"
            await self._engine.request(
                messages.Kill(row.name, reason, "migrated"), messages.ProcessList
            )
        else:
            await self._engine.request(messages.ResumeVm(row.name), messages.Done)

    async def _refresh(self, name: str, vm: _RunningVm) -> Process:
        listing = await self._engine.request(messages.GetProcess(name), messages.ProcessList)
        status = listing.processes[0]
        if status.outcome is None and status.state != "pending":  # That shows no balance yet.
            vm.status = status
        return status

    async def _move(self, action: MoveVm, vm: _RunningVm) -> None:
        row = action.row
        try:
            status = await self._refresh(row.name, vm)
            if status.judging and row.has_follow_ups:
                reason = "its judge was stopped to run again on another node"
                kill = messages.Kill(row.name, reason, "migrated", is_binding=True)
                await self._engine.request(kill, messages.ProcessList)
                return
            if status.paused and not status.paused_by_user:  # A user's pause needs no restore.
                raise NodeError("it is paused, and cannot pay for a restore until it is funded")
            await self.sender.send(row, action.target)
        except Exception as cause:
            if self._engine.ended.is_set():
                return
            error = as_job_error(cause)
            log(f"failed to move job {row.name} to node {action.target}: {error.message}")
            failure = _FAILURES.get(error.code, "transfer")
            self._member.reconciler.on_move_failed(row.name, row.fence, failure, error.message)
            self._member.rows.wake()
        else:
            vm.sent = action

    def _mark_resumed(self, row: JobRow) -> None:
        if row.vm_checkpoint is not None:
            change = vm_rows.mark_resumed(self._member.name, row.vm_checkpoint.id)
            self._member.rows.amend(row, change)

    # Exiting.

    async def on_exit(self, row: JobRow, process: Process) -> VmExit:
        """Returns the checkpoint, if any, from which a job continues after `process` exited."""
        here = self._member.name
        vm = self._running.get((row.name, row.fence)) or _RunningVm()
        if row.vm_checkpoint is not None and process.cause == "restore_failed":
            unused = vm_rows.without_holder(row, here).vm_checkpoint
            return VmExit(unused, f"Node {here} {process.reason}.")
        if process.outcome not in ("killed", "lost"):
            self._mark_resumed(row)
            return VmExit()
        checkpoint_id = await asyncio.to_thread(self._final_checkpoint, row, process.pid)
        if checkpoint_id and process.judging and row.has_follow_ups:
            # A peer would resume the judge as if it were the job's command.
            await asyncio.to_thread(self.store.remove, checkpoint_id)
            checkpoint_id = ""
        if not checkpoint_id:
            return VmExit()
        holders, cause = (here,), "the node stopped"
        if vm.sent is not None:
            holders, cause = (vm.sent.target, here), vm.sent.cause
        elif process.cause == "migrated":
            cause = "a move was interrupted"
        checkpoint = _remaining_limits(
            VmCheckpoint(id=checkpoint_id, holders=holders), row, process, vm
        )
        return VmExit(checkpoint, f"Suspended on node {here} because {cause}.")

    def forget(self, name: str, fence: int) -> None:
        self._running.pop((name, fence), None)

    def _final_checkpoint(self, row: JobRow, pid: int) -> str:
        """Returns the ID of the checkpoint with which an attempt ended, or an empty string."""
        store, at_shutdown = self.store, checkpoint_store.shutdown_id(pid)
        # If a move has just been committed, the target knows the same state by that ID.
        if store.has(at_shutdown) and not store.find(row.id, row.fence):
            store.add(checkpoint_store.new_id(row.id, row.fence), store.path(at_shutdown))
        return store.find(row.id, row.fence)

    async def sweep(self) -> None:
        """Periodically deletes the checkpoints that no job can resume."""
        member = self._member
        while True:
            await asyncio.sleep(until_tick_s(SWEEP_INTERVAL_S))
            incoming = self.receiver.expire()
            names = self.store.names()
            # Without a lease, this node's view of the jobs may be empty or stale.
            if not (names and member.is_connected and member.reconciler.has_lease(member.now_ms())):
                continue
            rows = map(member.reconciler.with_local_state, member.reconciler.unsettled.values())
            for name in stale_checkpoints(names, rows, member.name, incoming):
                await asyncio.to_thread(self.store.remove, name)


def stale_checkpoints(
    names: Iterable[str], rows: Iterable[JobRow], node: str, incoming: Iterable[str]
) -> list[str]:
    """Returns the entries of a node's store that no job can resume, except `incoming` ones."""
    needed = {*incoming}
    prefixes: list[str] = []
    for row in rows:
        if row.vm is None or row.state == "ended":
            continue
        if row.vm.checkpoint is not None:
            needed.add(row.vm.checkpoint.id)
        if row.node == node:  # The attempt may have ended with a checkpoint that is not published.
            prefixes.append(checkpoint_store.id_prefix(row.id, row.fence))
            needed.add(checkpoint_store.shutdown_id(row.pid))
    stems = {name: name.removesuffix(checkpoint_store.PARTIAL_SUFFIX) for name in names}
    return [n for n, stem in stems.items() if stem not in needed and not n.startswith((*prefixes,))]


def resumed_config(process: ProcessConfig, vm: VmJob) -> ProcessConfig:
    """Reduces a job's limits to what remained of them when its VM was suspended."""
    checkpoint = vm.checkpoint
    assert checkpoint is not None
    if process.deadline_ns is not None:
        deadline_ns = max(1, process.deadline_ns - vm.run_ms * 1_000_000)
        process = replace(process, deadline_ns=deadline_ns)
    if not process.funding.is_refilled:
        process = replace(process, funds_uj=checkpoint.funds)
    return replace(process, start_after_ns=0, default_budget_uj=checkpoint.default_budget_uj)


def _remaining_limits(
    checkpoint: VmCheckpoint, row: JobRow, final: Process, vm: _RunningVm
) -> VmCheckpoint:
    """Adds a job's remaining balance, budget and run time to its checkpoint."""
    assert row.vm is not None
    if vm.status is not None:
        funds = vm.status.balance_credits - (final.paid_credits - vm.status.paid_credits)
    elif row.vm.checkpoint is not None:  # The process was never seen running.
        funds = row.vm.checkpoint.funds - final.paid_credits
    else:  # The process exited while no API process was running.
        funds = row.funds - row.vm.cost.paid_credits - final.paid_credits
    budget_uj = final.default_budget_uj
    return replace(
        checkpoint,
        funds=max(1, funds),
        default_budget_uj=budget_uj and max(1, budget_uj - final.energy_uj),
        run_ms=final.age_ms - vm.startup_ms,
    )
