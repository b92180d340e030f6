"""Carries out what follows the exit of a job's process.

A sandbox may be kept, a VM may be stored for the next boot, and a job with a judge continues as
that judge. Any other exit is archived and published, and `job_restarts` applies the restart policy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.engine.job_status import exited_process
from maxwell.node.storage.checkpoints import apply_continuation
from maxwell.node.storage.usage import usage_account

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.rpc import messages
    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.services.batches.local_exits import LocalExits
    from maxwell.node.services.batches.machine_room import MachineRoom
    from maxwell.node.services.cluster_rewards import ClusterRewardService
    from maxwell.node.services.job_events import JobEvents
    from maxwell.node.services.job_restarts import JobRestarts
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.services.metrics import MetricsCollector
    from maxwell.node.services.reward_funding import SponsorManager
    from maxwell.node.services.sandbox_keeper import SandboxKeeper
    from maxwell.node.services.sandboxes import Sandboxes
    from maxwell.node.services.shutdown_state import ShutdownState
    from maxwell.node.services.submissions import SubmissionManager
    from maxwell.node.services.usage_checkpoints import Checkpoints
    from maxwell.node.services.vm_suspension import VmSuspender
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.state import PersistentState


class JobExits:
    """Reaps exited processes, and notifies the services that track them."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        channel: RpcChannel[messages.RpcRequest],
        *,
        shutdown: ShutdownState,
        journal: DaemonJournal,
        events: JobEvents,
        restarts: JobRestarts,
        exited: ExitHistory,
        checkpoints: Checkpoints,
        metrics: MetricsCollector,
        sandboxes: Sandboxes,
        keeper: SandboxKeeper,
        vms: VmSuspender,
        batches: LocalExits,
        machine: MachineRoom,
        submissions: SubmissionManager,
        sponsors: SponsorManager,
        rewards: ClusterRewardService,
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._channel = channel
        self._shutdown = shutdown
        self._journal = journal
        self._events = events
        self._restarts = restarts
        self._exited = exited
        self._checkpoints = checkpoints
        self._metrics = metrics
        self._sandboxes = sandboxes
        self._keeper = keeper
        self._vms = vms
        self._batches = batches
        self._machine = machine
        self._submissions = submissions
        self._sponsors = sponsors
        self._rewards = rewards
        self._new_judges: list[ProcessEntry] = []
        self.count = 0
        """The number of exits since boot, except those that a judge or a kept sandbox follows."""

    def publish_and_reap(self) -> None:
        """Publishes start and exit events, then archives and reaps exited processes."""
        active = self._engine.processes
        for entry in active.drain_started():
            if entry.exit_status is None:
                self._journal.copy_kept_logs(entry)
            self._events.publish("started", entry)
            self._checkpoints.start(entry)
        for lines in self._rewards.take_lines():
            self._channel.put(lines)
        for entry in active.drain_exited():
            self._reap(entry)
        if not self._shutdown.has_begun:
            self._sandboxes.owners.match(self._submissions.is_compiling)
        if self._new_judges:
            self._start_judges()
        self._exited.trim()

    def _start_judges(self) -> None:
        """Spares judges the wait for the next epoch. Their jobs' sandboxes must know them first."""
        judges, self._new_judges = self._new_judges, []
        self._engine.placement.apply_kills()
        for judge in judges:
            if judge.exit_status is None:
                self._engine.placement.place(judge)
        if self._engine.processes.unreaped:  # A judge was killed, or could not start.
            self.publish_and_reap()

    def _reap(self, entry: ProcessEntry) -> None:
        self._sandboxes.owners.on_exit(entry)
        if entry.is_batch_job:
            self._machine.on_exit(entry)
        is_kept = self._keeper.settle(entry)
        exited = exited_process(entry)
        continues = is_kept or entry.judge.is_next
        if not continues:
            self.count += 1
        self._checkpoints.forget(entry)
        billed = replace(exited.record, account=usage_account(entry.config))
        self._metrics.record_exit(entry.number, billed, continues=continues)
        if is_kept:
            self._continue_sandbox(entry)
            return
        if self._vms.store(entry):  # To its clients, the VM has not exited.
            self._engine.forget(entry)
            return
        if entry.judge.is_next:
            self._continue_with_judge(entry)
            return
        self._exited.add(exited)
        self._events.publish("ended", entry, exited.process)
        self._batches.on_process_exit(entry.config, exited.process)
        if self._shutdown.has_begun:
            self._restarts.persist_for_next_boot(entry)
        elif not self._restarts.schedule(entry):
            self._persistent.delete_process(entry)
            if entry.config.batch:
                self._batches.on_job_exit(entry.config, exited.process)
            else:
                self._sponsors.release(entry.config.rewards)
        self._engine.forget(entry)

    def _continue_with_judge(self, entry: ProcessEntry) -> None:
        """Replaces an exited process with its job's judge.

        The judge is a new process tree, in a new sandbox or VM, so nothing that the job left
        running can reach it. It keeps the job's number, logs, limits and bill, and clients see one
        exit: the verdict.
        """
        if not entry.job.is_judge:
            self._batches.after_command(entry.config, has_answered=entry.judge.has_answered)
        self._batches.before_judge(entry.config)
        job = self._persistent.save_for_judge(entry)
        self._engine.forget(entry)
        if self._shutdown.has_begun:
            return  # The stored judge runs in the next boot.
        judge = self._engine.add(entry.config, entry.admitted, job, number=entry.number)
        if job.continuation is not None:
            apply_continuation(judge)
        self._new_judges.append(judge)

    def _continue_sandbox(self, entry: ProcessEntry) -> None:
        self._sandboxes.forget(entry)
        if (new := self._keeper.carry_on(entry, is_deferred=self._shutdown.has_begun)) is None:
            self._vms.preserved.append(entry.config)
        else:
            self._sandboxes.add(new)
            self._events.publish("paused" if new.job.is_paused_by_user else "restarted", new)
