"""Starts the jobs of the batches that run on this node alone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.directories.claims import Loss
from maxwell.config.batches import member_config, member_name
from maxwell.engine.core.credit_waits import start_wait
from maxwell.engine.core.job import Job
from maxwell.engine.core.judged_exits import with_remaining_limits
from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.services.batches.active_batch import Wait
from maxwell.node.storage.judge_input import OUTPUT_GONE
from maxwell.records.exit_causes import Cancellation

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.batches.machine_room import MachineRoom
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.node.services.batches.start_gate import BatchGate
    from maxwell.node.services.batches.start_room import StartRoom
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api import models as api
    from maxwell.records.judging import KeptAttempt
    from maxwell.records.task_results import TaskAttempt

STARTS_PER_POLL_MAX: Final = 16
"""Maximum number of jobs started per event-loop iteration, to keep the daemon responsive."""
PULLS_MAX: Final = 3
"""The jobs of a batch that fetch images at once. A pull needs three times its image's space."""
_JUDGED_BYTES_PER_POLL_MAX: Final = 4 << 20
"""An iteration starts no more jobs once it has copied this much of earlier attempts' output."""
_REFUSED: Final = Wait(
    "provider_credit", "starting no job while the provider's credit or quota may be exhausted"
)


def _is_pending(entry: ProcessEntry) -> bool:
    return not (entry.placed or entry.awaits_resume) and entry.exit_status is None


class LocalStarts:
    """Fills free slots with processes. `publish_job` announces each to the API process.

    Attributes:
        needs_poll: whether `poll` can make more progress without waiting for I/O.
        awaits_sleep: whether it can once a new job falls asleep, which no event announces.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        *,
        registry: BatchRegistry,
        gate: BatchGate,
        room: StartRoom,
        machine: MachineRoom | None,
        publish_job: Callable[[api.What, ProcessEntry], None],
        find_kept: Callable[[str, TaskAttempt], KeptAttempt | None],
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._registry = registry
        self._gate = gate
        self._room = room
        self._machine = machine
        self._publish_job = publish_job
        self._find_kept = find_kept
        self._judged_bytes = 0
        self.needs_poll = False
        self.awaits_sleep = False

    def waiting_job(self, name: str) -> ProcessEntry | None:
        """Returns a batch's newest job if it is waiting for credits or another resource."""
        if (batch := self._registry.active.get(name)) is None:
            return None
        entry = self._engine.processes.by_name.get(member_name(name, batch.newest_index))
        if entry is None or entry.exit_status is not None:
            return None
        awaits_credits = entry.waits.for_credits and not entry.placed
        return entry if entry.waits.for_resources or awaits_credits else None

    def recover(self, job: ProcessConfig) -> None:
        """Gives a job of the previous boot its directory again, or raises `ConfigError`."""
        batch = self._registry.active.get(job.batch)
        if batch is None or batch.core.template.is_portable:
            return
        if job.index in batch.core.cursor.active:
            self._registry.directories.reenter(batch.core, job.index, job.folder)
            self._registry.watch(batch).note_recovered(job)

    def poll(self, *, may_start: bool) -> None:
        """Starts the jobs that are due, unless the node cannot start jobs now."""
        self.needs_poll = False
        self.awaits_sleep = False
        batches = self._registry.active
        are_all_portable = len(self._registry.changes.known) == len(batches)
        if are_all_portable or not may_start:
            return
        starts = 0
        self._judged_bytes = 0
        for batch in list(batches.values()):
            if batch.core.template.is_portable:
                continue
            self._gate.advance(batch)
            while self._gate.is_due(batch) and self._try_start(batch):
                starts += 1
                if starts == STARTS_PER_POLL_MAX or self._judged_bytes > _JUDGED_BYTES_PER_POLL_MAX:
                    if batches.pop(batch.name, None) is not None:
                        batches[batch.name] = batch  # It goes last, so as not to starve the others.
                    self.needs_poll = True
                    return

    def _try_start(self, batch: ActiveBatch) -> bool:
        """Starts a batch's next job, or records why it has to wait and returns False.

        In order, the job needs the provider's credit, room on the machine, dollars in the total,
        energy in the account, and unedited code. Missing funds are a *wait*, and room is a *hold*.
        """
        if batch.name in self._room.refused_batches():
            batch.wait = _REFUSED
            return False
        if batch.admitted is None or not self._host_has_room(batch) or self._hold(batch):
            batch.wait = None
            return False
        if not self._gate.total_has_room(batch):
            self._gate.wait_or_stop_at_total(batch)
            return False
        config, active = batch.core.config, len(batch.core.cursor.active)
        credits = self._engine.start_credits(config, batch.admitted)
        if active and not self._try_cover(batch, credits):  # A lone job is placed regardless.
            if batch.wait is None or batch.wait.kind != "credits":
                batch.wait = Wait("credits", start_wait(self._engine.economy, config, credits))
            return False  # Active jobs refund their balances when they exit.
        batch.wait = None
        if not self._registry.watch(batch).allows_start():
            self._registry.save(batch)
            return False
        self._start(batch, batch.admitted)
        return True

    def _host_has_room(self, batch: ActiveBatch) -> bool:
        processes = self._engine.processes
        if len(processes.current) >= processes.capacity:
            return False
        if sum(map(_is_pending, batch.fetching)) >= PULLS_MAX:
            return False
        newest = self.waiting_job(batch.name)
        return newest is None or not (newest.waits.shortage or newest.waits.for_gpus)

    def _hold(self, batch: ActiveBatch) -> bool:
        """Holds a batch and returns True if this node has no room for its next job."""
        machine = self._machine
        if machine is not None and not batch.core.cursor.position:  # It has started no task yet.
            machine.forget(batch.name)
        if (room := self._room.for_local(batch)) is None or room.starts > 0:
            return False
        batch.hold(room.limit)
        if machine is not None and room.limit == "cores":
            self.awaits_sleep |= machine.has_just_started(batch.name)
        return True

    def _try_cover(self, batch: ActiveBatch, credits: int) -> bool:
        """Tops up a dollar-only account; returns whether each unfunded job can get `credits`."""
        economy, account = self._engine.economy, batch.core.config.account
        if not economy.can_pay_more_rent(account):
            return False
        balance = economy.cover(account, credits)
        funded = self._engine.processes.batch_sizes[batch.name]
        waiting = max(0, len(batch.core.cursor.active) - funded)
        return balance >= (waiting + 1) * credits

    def _start(self, batch: ActiveBatch, admitted: PreparedWorkload) -> None:
        if (index := self._registry.start_attempt(batch)) is None:
            return
        try:
            prepared = self._prepare_job(batch, index)
        except MaxwellError as error:
            batch.core.end_attempt(index, None, error.message)
            self._registry.save_exit(batch, index)
            return
        if isinstance(prepared, Loss):
            batch.core.give_up_judging(index, prepared.reason)
            self._registry.save_exit(batch, index)
            return
        config, job = prepared
        is_shared = config.folder == batch.core.config.folder
        if config.confine and config.judge and is_shared and admitted.tests is None:
            from maxwell.runtimes.command.own_files.judge_tests import existing_tests

            # They are listed once, so that a task can replace a test that the one before wrote.
            admitted = batch.admitted = replace(admitted, tests=existing_tests(config))
        if job.kept is not None:
            self._judged_bytes += job.kept.log_bytes
        entry = self._engine.add(replace(config, start_after_ns=0), admitted, job)
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
        self._publish_job("submitted", entry)
        self._engine.placement.place(entry)
        if self._machine is not None:
            self._machine.on_start(entry, has_task_list=batch.core.template.tasks is not None)
        if entry.waits.for_image:
            batch.fetching = [*filter(_is_pending, batch.fetching), entry]
        if (status := entry.exit_status) is None:  # Otherwise it has failed to start.
            return
        self.needs_poll = True
        if status.outcome == "bankrupt":
            reason = f"{entry.name}: {status.reason}"
            batch.core.cursor.cancel(Cancellation("bankrupt", reason, status.cause))
            self._registry.save(batch)

    def _prepare_job(self, batch: ActiveBatch, index: int) -> tuple[ProcessConfig, Job] | Loss:
        """Returns an active task's job, or why the work that it was to judge is gone.

        Raises:
            MaxwellError: the job cannot start at present.
        """
        config = self._config_of(batch, index)
        kept = None
        if (judged := batch.core.result(index).judged_next) is not None:
            if (kept := self._find_kept(config.name, judged)) is None:
                return Loss(OUTPUT_GONE)
            if name := self._registry.watch(batch).lost_output(config):
                return Loss(f"its file {name} is gone")
            config = with_remaining_limits(config, kept)
        folder = self._registry.directories.enter(batch.core, index)
        if isinstance(folder, Loss):
            return folder
        self._registry.watch(batch).note_task(config)
        return replace(config, folder=folder), Job(folder=batch.core.template.folder, kept=kept)

    def _config_of(self, batch: ActiveBatch, index: int) -> ProcessConfig:
        """Fills in the placeholders of the attempt that a task's job runs or judges."""
        config = member_config(batch.core.config, index)
        if (tasks := batch.core.template.tasks) is None:
            return config
        if (row := self._persistent.tasks.row(batch.name, index)) is None:
            raise ConfigError("its task list is on another node", code="MX2002")
        result = batch.core.result(index)
        if (judged := result.judged_next) is not None:
            tasks = tasks.for_attempt(config.escalate, judged.number, judged.step)
        else:
            tasks = tasks.for_attempt(config.escalate, result.next_attempt, result.next_step)
        return tasks.apply(config, row)
