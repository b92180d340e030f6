"""Feeds the jobs of portable batches, which can run on any node, to the cluster's queue.

The engine stores each batch as a template and a cursor. An index gets a row only while few of the
batch's rows are waiting, so a queued job costs nothing. The index is committed before its row is
created, and the row is kept until its exit is committed. After a restart or takeover, the submitter
therefore finds the existing row, and neither runs nor counts the job twice.

Each `_step` is one exchange with the engine: it reports `_exits`, and asks for as many new indexes
as `BatchWindow` allows. `_check` then follows each job, from creating its row to its entry in
`_exits`. A batch's `state.template` is set only in a response that lists all of its active jobs.

A job passes through these methods in order. `_update` adds it for a new index. `_check` finds no
row, so `_create` fills the template, waits for funds and registers one. `_check` then runs again at
each change of the row, until it calls `_exit`. The next `_step` reports that and calls `_forget`.
A job has at most one `task` at a time, which creates, holds back or kills its row.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.row_versions import decode_bare_job
from maxwell.cluster.http.batches.corrections import (
    BatchCorrections,
    counted_status,
    is_provisional,
    is_settled,
)
from maxwell.cluster.http.batches.directories import results_directory
from maxwell.cluster.http.batches.held_rows import can_hold_back, held_back, was_held_back
from maxwell.cluster.http.batches.jobs import BatchJob, PortableBatch, for_judge, retry_input
from maxwell.cluster.http.batches.window import BatchWindow
from maxwell.cluster.http.job_registration import cluster_timeout_error
from maxwell.cluster.http.row_updates import local_only_text, update_row
from maxwell.cluster.jobs.error_boundary import as_job_error, log
from maxwell.cluster.jobs.reservation_client import INSUFFICIENT_FUNDS
from maxwell.cluster.transport.payload_limit import check_new_job
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.async_tasks import within
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import (
    BatchJobExit,
    ClusterBatches,
    GetTasks,
    SyncBatches,
    TaskPage,
)
from maxwell.node.rpc.ledger_messages import ListHoldings
from maxwell.records.exit_causes import Cancellation
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Coroutine

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.http.job_registration import JobRegistration
    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.http.kill import JobKiller
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.rpc.batch_messages import ClusterBatch
    from maxwell.records.api import models as api
    from maxwell.records.batch_holds import Hold

POLL_INTERVAL_S: Final = 0.5
"""Interval between checks for killed batches and lost nodes, and between retries."""
QUIET_SYNC_S: Final = 2.0
"""Replaces that interval for syncs with the engine, while no batch has a job to start."""
KILL_RETRY_MS: Final = 6_000
"""Interval between kill requests, which is longer than a command's grace period."""
KILL_TIMEOUT_S: Final = 20.0
KILL_POLL_S: Final = 0.02
CORRECTION_TIMEOUT_S: Final = 20.0
SHARES_AHEAD_MAX: Final = 2_000
"""The number of attempts that all batches together may reserve ahead."""
FUNDS_RETRIES_PER_S: Final = 50
_TRANSIENT_CODES: Final = ("MX2000", "MX2007", "MX2030", "MX2031", "MX2034")
"""The node is stopping, the cluster is unreachable, or storage is full."""


class BatchSubmitter:
    """Submits and monitors the jobs of the batches whose accounts this node holds."""

    def __init__(
        self,
        member: Member,
        engine: EngineClient,
        registration: JobRegistration,
        locator: JobLocator,
        killer: JobKiller,
    ) -> None:
        self._member = member
        self._engine = engine
        self._registration = registration
        self._locator = locator
        self._killer = killer
        self._homes: set[str] = set()
        """The homes whose batches are loaded; empty if the last sync failed."""
        self._batches: dict[int, PortableBatch] = {}  # By the engine's number for each.
        self._jobs: dict[str, BatchJob] = {}  # By job ID.
        self._exits: dict[BatchJob, BatchJobExit] = {}  # Those that the engine has yet to count.
        self._corrections = BatchCorrections(member, locator.is_up)
        self._window = BatchWindow(member.reconciler.capacity.pacing)
        self._due = member.reconciler.due_jobs()
        self._epoch = 0  # This node's lease epoch in the latest `_step`.
        self._polled_ms = 0  # When `_poll` last ran; 0 makes it due.
        self._sync_at_s = 0.0  # When batches with nothing to start next need a sync.
        self._syncs = 0  # Counts the completed exchanges with the engine.
        self._underfunded = 0  # How many batches wait for funds, which slows their retries.
        self._needs_sync = self._is_admitting = False  # The latter: a new batch is compiling.
        self._wakeup = asyncio.Event()
        member.job_listeners.append(self._on_row)
        member.retained_ids = self

    def __contains__(self, job_id: object) -> bool:
        """Returns whether a batch may still need a job's row. Any may, until all are loaded."""
        homes = (self._member.name, *self._member.reconciler.metrics.adopted)
        is_followed = job_id in self._jobs or job_id in self._corrections.jobs
        return is_followed or not self._homes.issuperset(homes)

    async def submit(self, request: messages.Submit, template: JobRow) -> list[str]:
        """Stores a batch in the engine and returns its name."""
        request = replace(request, cluster_job=msgspec.json.encode(template).decode())
        if template.folder_at:
            earlier = self._member.files.retry_inputs.get(request.processes[0].name)
            carried = retry_input(template, earlier if request.is_retry else None)
            request = replace(request, carried=msgspec.json.encode(carried).decode())
        try:
            return (await self._engine.request(request, messages.SubmitResult)).names
        finally:
            self._needs_sync = True
            self._wakeup.set()

    async def await_corrections(self, name: str) -> None:
        """Waits for the final results that a node's return or removal is about to give a batch."""
        billing, corrections = self._member.billing, self._corrections
        with suppress(TimeoutError):
            async with asyncio.timeout(CORRECTION_TIMEOUT_S):
                while self._homes != billing.homes or corrections.is_imminent(name):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)

    async def confirm_kill(self, kill: messages.Kill) -> None:
        """Waits until the cluster has stored the kill of a batch, and of each of its jobs.

        Raises:
            NodeError: MX2030 if the cluster is unreachable, MX2034 if JetStream is full.
        """
        async with self._confirming(kill.name, "killed"):
            while not self._is_killed(kill.name):  # noqa: ASYNC110
                await asyncio.sleep(KILL_POLL_S)
            # A job that the batch has counted as lost would continue if its node returned.
            while lost := self._unkilled_rows(kill.name):
                await asyncio.gather(*(self._kill(row, kill.reason) for row in lost))
                await asyncio.sleep(KILL_POLL_S)

    async def confirm_pause(self, name: str) -> None:
        """Waits until no node can start a job of a paused batch. Raises like `confirm_kill`."""
        syncs = self._syncs + 2  # The one in progress may have preceded the pause.
        async with self._confirming(name, "paused"):
            while self._syncs < syncs or self._is_pausing(name):
                self._needs_sync = True
                self._wakeup.set()
                await asyncio.sleep(KILL_POLL_S)

    def _is_pausing(self, name: str) -> bool:
        for batch in self._batches.values():
            if batch.state.name == name and batch.state.is_paused:
                rows = (self._stored(batch.jobs[index]) for index in batch.waiting)
                return any(row is None or can_hold_back(row) for row in rows)
        return False

    @asynccontextmanager
    async def _confirming(self, name: str, done: str) -> AsyncGenerator[None]:
        """Replicates a change to a batch, and limits the wait for its effect on the rows."""
        assert self._engine.replication is not None
        failure = local_only_text(name, done, self._member.name)
        self._needs_sync = True
        self._wakeup.set()
        try:
            async with asyncio.timeout(KILL_TIMEOUT_S):
                async with self._engine.replication(ListHoldings()):
                    pass
                yield
        except TimeoutError:
            raise cluster_timeout_error(failure) from None
        except NodeError as error:
            error.message += f": {failure}"
            raise

    def _unkilled_rows(self, batch: str) -> list[JobRow]:
        rows = (row for row in self._member.reconciler.unsettled.values() if row.batch == batch)
        return [row for row in rows if row.state != "ended" and row.kill_reason is None]

    def _is_killed(self, name: str) -> bool:
        """Returns whether no job of a cancelled batch can start another attempt."""
        batch = next((b for b in self._batches.values() if b.state.name == name), None)
        if batch is None:
            return bool(self._homes) and self._homes == self._member.billing.homes
        rows = (self._stored(job) for job in batch.jobs.values() if job not in self._exits)
        return batch.kill_reason is not None and all(
            row is not None and (row.state == "ended" or row.kill_reason is not None)
            for row in rows
        )

    async def run(self) -> None:
        """Reports exited jobs to the engine and submits the next jobs, until cancelled."""
        try:
            while True:
                self._wakeup.clear()
                try:
                    await self._step()
                except MaxwellError:  # The disk is full, NATS is down or the node is stopping.
                    self._homes = set()
                    await asyncio.sleep(POLL_INTERVAL_S)
                await within(until_tick_s(POLL_INTERVAL_S), self._wakeup.wait())
        finally:
            self._homes = set()
            for batch in list(self._batches.values()):
                self._drop(batch)

    # Synchronisation with the engine.

    async def _step(self) -> None:
        """Counts the jobs that have exited and takes new indexes, in one transaction.

        `homes` are the nodes whose accounts, and thus batches, this node holds. When they change, a
        *full* sync loads every batch again and takes no indexes. Other syncs exchange only changes.
        """
        member = self._member
        homes = member.billing.homes
        epoch = member.reconciler.leases.epoch
        if self._epoch != epoch:  # The lease has lapsed, so a peer may have held the batches.
            self._epoch, self._homes = epoch, set()
        if is_full := not homes or homes != self._homes:
            self._homes &= homes
            member.billing.shares.keep_only(self._homes)
            for batch in [b for b in self._batches.values() if b.template.home not in homes]:
                self._drop(batch)
        if member.now_ms() - self._polled_ms >= POLL_INTERVAL_S * 1_000 / 2:
            self._polled_ms = member.now_ms()
            if not is_full:
                await self._corrections.poll()
            self._poll()
        exits, wanted = dict(self._exits), {} if is_full else self._window.take_turns()
        corrections = [] if is_full else list(self._corrections.due.values())
        if not (homes and (is_full or exits or wanted or corrections or self._needs_sync)):
            return
        self._needs_sync = False
        await self._refund(list(exits))
        waits = {n: text for n, b in self._batches.items() if (text := b.wait_reason)}
        held: dict[int, Hold] = {
            number: hold
            for number, batch in self._batches.items()
            if (hold := self._hold_of(batch))
        }
        request = SyncBatches(list(exits.values()), wanted, is_full, waits, held, corrections)
        used = {b.state.number: self._used_nodes(b) for b in {job.batch for job in exits}}
        request = replace(request, used_nodes=used)
        response = await self._engine.request(request, ClusterBatches)
        self._is_admitting = response.is_admitting
        if response.carried is not None:
            member.files.retry_inputs = {
                name: decode_bare_job(row) for name, row in response.carried.items()
            }
        for job in exits:
            self._forget(job)
        self._corrections.forget(corrections)
        held_jobs = (job for job in response.provisional if (job.home or member.name) in homes)
        self._corrections.follow(held_jobs, is_full=is_full)
        known = set(self._batches)
        for state in response.batches:
            if (state.home or member.name) in homes:
                self._update(state)
        listed = {state.number for state in response.batches}
        ended = [self._batches[n] for n in (known - listed if is_full else known & response.ended)]
        for batch in ended:
            self._drop(batch)
        self._homes = homes
        self._syncs += 1
        if is_full or known != self._batches.keys():
            member.files.batch_templates = [batch.template for batch in self._batches.values()]
            self._resize_window()
        if response.batches or wanted:
            self._wakeup.set()
        for batch in ended:
            await member.billing.shares.release_range(batch.template)

    def _used_nodes(self, batch: PortableBatch) -> list[str]:
        nodes = self._member.reconciler.nodes
        return sorted(name for name in batch.nodes & nodes.keys() if nodes[name].state == "up")

    def _poll(self) -> None:
        """Looks for the changes that no row update announces."""
        now_s, batches = asyncio.get_running_loop().time(), self._batches.values()
        is_busy = any(b.state.queued or b.waiting or not b.jobs for b in batches)
        if is_busy or self._is_admitting or (batches and now_s >= self._sync_at_s):
            self._sync_at_s = now_s + until_tick_s(QUIET_SYNC_S)
            self._needs_sync = True
            self._resize_window()
        for job in filter(None, map(self._jobs.get, self._due.take())):
            self._check(job)

    def _resize_window(self) -> None:
        cores = [node.cells for node in self._member.reconciler.nodes.values() if node.is_up]
        self._window.resize(len(cores), sum(cores), self._batches.values())

    def _hold_of(self, batch: PortableBatch) -> Hold | None:
        """Returns what this node lacks for a batch's next job, if it has one."""
        if not (batch.waiting or batch.state.startable):
            return None
        capacity = self._member.reconciler.capacity
        if hold := capacity.pacing.hold(batch.state.name, batch.template):
            return hold
        free = capacity.free()
        if not capacity.fits(0, batch.template.memory_bytes, free):
            return "memory"
        if batch.tasks is not None and free.cores <= 0:
            return "cores"
        return None

    async def _refund(self, exited: list[BatchJob]) -> None:
        """Refunds unused shares first, so that the balance is final when a batch ends."""
        billing = self._member.billing
        await billing.refund([row for job in exited if (row := self._stored(job)) is not None])
        for batch in {job.batch for job in exited}:
            if not (batch.state.queued or batch.waiting):
                await billing.shares.release_range(batch.template)

    def _update(self, state: ClusterBatch) -> None:
        batch = self._batches.get(state.number)
        if batch is None:
            batch = PortableBatch(state, decode_bare_job(state.template), state.tasks)
            self._batches[state.number] = batch
        elif state.template:  # Its total may have been raised.
            batch.template = decode_bare_job(state.template)
        is_cancelled = state.cancellation != batch.state.cancellation
        avoids_others = state.avoided_nodes != batch.state.avoided_nodes
        batch.state = replace(state, template="", tasks=None, active=[], recordings={})
        if state.template:
            for index in batch.jobs.keys() - state.active:
                self._forget(batch.jobs[index])
        for index in state.active:
            attempt = state.attempts.get(index, 0)
            if index in batch.jobs and batch.jobs[index].attempt != attempt:
                self._forget(batch.jobs[index])
            if index not in batch.jobs:
                recordings = state.recordings.get(index, ())
                job = BatchJob(batch, index, attempt, recordings, may_exist=bool(state.template))
                batch.jobs[index] = self._jobs[job.id] = job
                batch.waiting.add(index)
                self._check(job)
        for job in batch.jobs.values() if is_cancelled else ():
            self._due.add(job.id, job.name)
        if is_cancelled or avoids_others:
            self._polled_ms = 0
        if state.startable:
            self._window.request(batch)

    def _forget(self, job: BatchJob) -> None:
        if job.task is not None:
            job.task.cancel()
        del job.batch.jobs[job.index]
        job.batch.waiting.discard(job.index)
        self._exits.pop(job, None)
        if self._jobs.get(job.id) is job:  # A batch that is adopted again has a new number.
            del self._jobs[job.id]

    def _drop(self, batch: PortableBatch) -> None:
        for job in list(batch.jobs.values()):
            self._forget(job)
        del self._batches[batch.state.number]

    # Following jobs.

    def _on_row(self, name: str) -> None:
        row = self._member.jobs.get(name)
        if row is not None and (job := self._jobs.get(row.id)) is not None:
            self._check(job)
        elif row is not None and self._corrections.check(row):
            self._wakeup.set()

    def _check(self, job: BatchJob) -> None:
        """Creates a job's row if it has none, reports its exit, or else applies a pause or kill.

        A paused batch *holds back* a job that has not started, which returns it to the engine.
        """
        if job in self._exits:
            return
        batch, row = job.batch, self._stored(job)
        if row is None or row.state != "running" or batch.kill_reason is not None:
            self._due.add(job.id, job.name)
        if row is None:
            if job.task is None:
                self._spawn(job, self._create(job))
            return
        job.is_stored = job.is_funded = True
        batch.nodes.add(row.node)
        if row.state == "waiting":
            batch.waiting.add(job.index)
            if row.avoided != (nodes := batch.state.avoided_nodes):
                self._member.rows.amend(row, partial(replace, avoided=nodes))
        elif job.index in batch.waiting:
            batch.waiting.remove(job.index)
            if batch.state.startable:
                self._window.request(batch)
            self._wakeup.set()
        is_up = self._locator.is_up
        if was_held_back(row):
            self._exit(job, is_held_back=True)
        elif batch.state.is_paused and can_hold_back(row):
            if job.task is None:
                self._spawn(job, self._hold_back(row))
        elif is_settled(row, is_up) or (row.restart == "never" and self._locator.is_lost(row)):
            status = counted_status(self._member, row, is_up)
            self._exit(job, status, may_change=is_provisional(row, is_up))
        elif (
            batch.kill_reason is not None
            and job.task is None
            and self._member.now_ms() >= job.kill_at_ms
        ):
            job.kill_at_ms = self._member.now_ms() + KILL_RETRY_MS
            self._spawn(job, self._kill(row, batch.kill_reason))

    def _spawn(self, job: BatchJob, work: Coroutine[None, None, None]) -> None:
        def clear(_: object) -> None:
            job.task = None

        job.task = asyncio.create_task(work)
        job.task.add_done_callback(clear)

    def _exit(
        self,
        job: BatchJob,
        status: api.Process | None = None,
        cancellation: Cancellation | None = None,
        problem: str = "",
        *,
        may_change: bool = False,
        is_held_back: bool = False,
    ) -> None:
        state = job.batch.state
        result = BatchJobExit(state.name, state.number, job.index, status, cancellation, problem)
        result = replace(result, attempt=job.attempt, is_held_back=is_held_back)
        self._exits.setdefault(job, replace(result, provisional_id=job.id if may_change else ""))
        job.batch.waiting.discard(job.index)
        self._window.request(job.batch)  # The same transaction can refill the slot.
        self._wakeup.set()

    async def _kill(self, row: JobRow, reason: str) -> None:
        with suppress(MaxwellError):  # The job has just exited, or its node is unreachable.
            await self._killer.kill(self._member.reconciler.with_local_state(row), reason)

    async def _hold_back(self, row: JobRow) -> None:
        with suppress(MaxwellError):  # NATS is unreachable, and `_poll` tries again.
            await update_row(self._member, row.name, row.id, held_back, failure="")

    def _stored(self, job: BatchJob) -> JobRow | None:
        row = self._member.jobs.get(job.name)
        return row if row is not None and row.id == job.id else None

    # Creating rows.

    async def _create(self, job: BatchJob) -> None:
        """Finds or creates a job's row. `_poll` tries again if the job has no row and no exit."""
        holds, home = self._member.billing.holds, job.batch.template.home
        try:
            if holds(home):
                await self._find_or_register(job)
        except Exception as cause:
            error = as_job_error(cause)
            if error.code in _TRANSIENT_CODES or not holds(home):
                return
            reason = f"failed to submit {job.name}: {error.message}"
            log(reason)
            outcome = "bankrupt" if error.code == INSUFFICIENT_FUNDS else "lost"
            cancellation = Cancellation(outcome, reason, "start_failed")
            # MX2005 means that only this job's name is taken.
            self._exit(job, None, None if error.code == "MX2005" else cancellation, error.message)

    async def _find_or_register(self, job: BatchJob) -> None:
        member = self._member
        found = member.jobs.get(job.name)
        if job.may_exist or job.is_stored:
            found = await member.rows.load_job(job.name)
        if found is None or found.id != job.id:
            try:
                template = await self._template_of(job)
            except ConfigError as error:  # The other tasks can still run.
                self._exit(job, problem=error.message)
                return
            # Its row has come and gone, or its batch was killed or paused before it had funds.
            if job.is_stored or not (share := await self._fund(job)):
                if job.may_exist:  # A write that timed out could still create its row.
                    member.reconciler.withdraw(job.id)
                self._exit(job, is_held_back=job.batch.state.is_paused and not job.is_stored)
                return
            job.may_exist = True
            await self._registration.register(job.row(template, share, member.clock), is_named=True)
        self._check(job)

    async def _template_of(self, job: BatchJob) -> JobRow:
        """Returns the batch's template, filled with the job's task if it has one."""
        batch, row = job.batch, job.batch.template
        if batch.tasks is None and not batch.state.has_follow_ups:
            return row
        request = GetTasks(batch.state.name, job.index - 1, count_max=1)
        (task,) = (await self._engine.request(request, TaskPage)).tasks
        if batch.tasks is not None:
            values = [task.values[column] for column in batch.tasks.columns]
            row = batch.filled(values, task.result, self._member.env)
            row = replace(row, task_directory=results_directory(batch.template, batch.tasks, task))
        if task.result.judged_next is not None:
            row = for_judge(row, task.result, self._member.name)
        check_new_job(row, self._member.relay.payload_bytes_max)
        return row

    async def _fund(self, job: BatchJob) -> str:
        """Waits for a share of a reservation; returns an empty string after a kill or pause.

        Raises:
            InsufficientEnergy: MX1301 if the account cannot pay, expects no credits, and no other
                job of the batch can refund credits.
        """
        batch, billing = job.batch, self._member.billing
        job.is_funded = False
        async with batch.funds_lock:
            while batch.kill_reason is None and not batch.state.is_paused:
                count = sum(not batch.jobs[index].is_funded for index in batch.waiting)
                ahead = min(batch.state.queued, SHARES_AHEAD_MAX // len(self._batches))
                may_refund = any(other.is_funded for other in batch.jobs.values())
                try:
                    share = await billing.shares.take(batch.template, count, ahead)
                except MaxwellError as error:
                    account = self._member.reconciler.account_of(batch.template)
                    is_short = error.code == INSUFFICIENT_FUNDS
                    if not (is_short and (may_refund or await billing.expects_credits(account))):
                        raise
                else:
                    job.is_funded, batch.is_underfunded = True, False
                    return share
                batch.is_underfunded = True
                self._underfunded += 1
                try:
                    await asyncio.sleep(
                        max(POLL_INTERVAL_S, self._underfunded / FUNDS_RETRIES_PER_S)
                    )
                finally:
                    self._underfunded -= 1
        batch.is_underfunded = False
        return ""
