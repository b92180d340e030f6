"""Serves the cluster's submitter, which runs the jobs of portable batches and reports the exits.

The submitter runs in the API process, and polls with `SyncBatches`. The result of a job whose node
is lost is *provisional*: it counts at once, and a *correction* replaces it if that node returns.

The submitter asks for starts by naming a cursor `position`, so a repeated request starts nothing
twice. A batch's first *report* has its template and all active tasks, and later ones only changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.cluster_exits import awaits_correction, correct, count_exit
from maxwell.batch.core.continuations import continuation_of
from maxwell.batch.core.node_tallies import avoided_nodes
from maxwell.batch.submission import cluster_job_of
from maxwell.node.rpc.batch_messages import ClusterBatch, ClusterBatches, ProvisionalJob
from maxwell.node.services.batches.active_batch import Wait
from maxwell.records.attempts import ATTEMPTS_MAX
from maxwell.records.recordings import RecordingSource

if TYPE_CHECKING:
    from maxwell.batch.core.results import ProvisionalResult
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.rpc.batch_messages import BatchJobExit, Correction, SyncBatches
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.batches.archive import BatchArchive
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.node.services.batches.start_gate import BatchGate
    from maxwell.node.storage.task_store import TaskStore

SOLVED_DIRECTORIES_MAX: Final = 2
"""How many batches keep their carried directories although all of their tasks have succeeded."""


class ClusterSync:
    """Handles `SyncBatches`."""

    def __init__(
        self,
        engine: AuctionEngine,
        tasks: TaskStore,
        registry: BatchRegistry,
        archive: BatchArchive,
        gate: BatchGate,
    ) -> None:
        self._engine = engine
        self._tasks = tasks
        self._registry = registry
        self._changes = registry.changes
        self._archive = archive
        self._gate = gate
        self._underfunded: set[int] = set()  # The batches that lacked credits at the last sync.

    def sync(self, request: SyncBatches, *, is_admitting: bool = False) -> ClusterBatches:
        """Records the exits of cluster jobs, takes the requested indexes and reports changes."""
        provisional = self._count_exits(request)
        for correction in request.corrections:
            self._correct(correction)
        started: dict[int, list[int]] = {}
        for number, position in request.last_indexes.items():
            if (batch := self._changes.known.get(number)) is not None:
                started[number] = self._start_attempts(batch, position)
        self._record_waits(request)
        if request.is_full:  # The submitter wants every batch, not only the changes.
            for name, index, result in self._tasks.all_provisional():
                provisional.append(self._provisional_job(name, index, result))
            self._changes.pending.clear()
            for batch in self._registry.active.values():
                self._changes.resend(batch)
        for batch in list(self._changes.pending.values()):
            self._apply_limits(batch)
        reports = self._take_reports(started)
        ended = self._changes.take_ended()
        carried = self._carried() if ended or request.is_full else None
        return ClusterBatches(reports, ended, provisional, is_admitting, carried)

    # Exits.

    def _count_exits(self, request: SyncBatches) -> list[ProvisionalJob]:
        """Counts each new exit, and returns the jobs whose results may have to be corrected."""
        provisional: list[ProvisionalJob] = []
        for job in request.exits:
            batch = self._registry.active.get(job.batch)
            if batch is None or not _is_active_attempt(batch, job):
                continue
            core = batch.core
            if job.is_held_back:  # A pause kept it from starting, so its task returns to the queue.
                core.put_back(job.index)
            elif job.status is None:
                core.end_attempt(job.index, None, job.problem)
            else:
                used_nodes = request.used_nodes.get(job.number, [])
                count_exit(core, job.index, job.status, used_nodes, job.provisional_id)
            if job.provisional_id and (result := core.results.provisional(job.index)):
                provisional.append(self._provisional_job(job.batch, job.index, result))
            if job.cancellation is not None and core.cursor.cancellation is None:
                core.cursor.cancel(job.cancellation)
            self._registry.save_exit(batch, job.index)
        return provisional

    def _provisional_job(self, batch: str, index: int, result: ProvisionalResult) -> ProvisionalJob:
        home = self._tasks.replicated.get(batch, "")
        return ProvisionalJob(batch, index, result.job_id, result.counted.name, home)

    def _correct(self, correction: Correction) -> None:
        """Replaces a job's provisional result, even if its batch has finished."""
        job = correction.job
        active = self._registry.active.get(job.batch)
        core = self._archive.correctable(job.batch) if active is None else active.core
        if core is None or not awaits_correction(core, job.index, job.id):
            return
        correct(core, job.index, correction.status)
        if active is None:
            self._archive.save_correction(core, self._engine.clock.source.wall_s())
        else:
            self._registry.save(active)

    # Starts.

    def _start_attempts(self, batch: ActiveBatch, position: int) -> list[int]:
        """Takes tasks from the queue until the cursor reaches `position`, and returns them."""
        self._changes.mark(batch)  # Its total may have run out since the last report.
        indexes: list[int] = []
        while batch.core.cursor.position < position:
            self._apply_limits(batch)
            if not self._is_startable(batch):
                break
            if (index := self._registry.start_attempt(batch)) is not None:
                indexes.append(index)
        return indexes

    def _is_startable(self, batch: ActiveBatch) -> bool:
        return self._gate.is_due(batch) and self._gate.total_has_room(batch)

    def _apply_limits(self, batch: ActiveBatch) -> None:
        """Cancels a batch that can pay for no further job, or updates its wait for the total."""
        self._gate.advance(batch)
        if not self._gate.is_due(batch):
            return
        if not self._gate.total_has_room(batch):
            self._gate.wait_or_stop_at_total(batch)
        elif batch.wait is not None and batch.wait.kind == "total":
            batch.wait = None

    def _record_waits(self, request: SyncBatches) -> None:
        known = self._changes.known
        for number in self._underfunded & known.keys():
            known[number].wait = None
        self._underfunded = set(request.credit_waits)
        for number in self._underfunded & known.keys():
            known[number].wait = Wait("credits", request.credit_waits[number])
        for number in request.held.keys() & known.keys():
            known[number].hold(request.held[number])

    # Reports.

    def _take_reports(self, started: dict[int, list[int]]) -> list[ClusterBatch]:
        """Returns the state of each batch whose previous report is no longer correct."""
        reports: list[ClusterBatch] = []
        for batch in list(self._changes.pending.values()):
            before = self._changes.reports.get(batch.number)
            state = self._state(batch)
            self._changes.record(batch, state)
            if before is None:
                template = batch.core.template
                state = replace(state, template=cluster_job_of(template), tasks=template.tasks)
                reports.append(_with_jobs(state, batch, sorted(batch.core.cursor.active)))
            elif state != before:
                reports.append(_with_jobs(state, batch, started.get(batch.number, [])))
        return reports

    def _state(self, batch: ActiveBatch) -> ClusterBatch:
        """Returns a batch's report without its template and its jobs."""
        core = batch.core
        is_scored = bool(core.config.judge or core.config.escalate)
        return ClusterBatch(
            name=batch.name,
            number=batch.number,
            home=batch.home,
            template="",
            active=[],
            last_index=core.cursor.position,
            queued=core.queued,
            startable=self._is_startable(batch),
            has_daily_limit=self._engine.economy.ledger.has_daily_limit(core.config.account),
            cancellation=core.cursor.cancellation,
            avoided_nodes=tuple(avoided_nodes(core.cursor.nodes)),
            has_follow_ups=is_scored and core.results.is_recorded(),
            is_paused=core.cursor.paused_by is not None and core.results.is_recorded(),
        )

    def _carried(self) -> dict[str, str]:
        """Returns, by batch, the archives of `--carry` directories that a retry may still need."""
        carried: dict[str, str] = {}
        solved: list[tuple[float, str]] = []
        for name in self._tasks.replicated:
            record = self._tasks.record(name)
            if record and record.submission and record.carried:
                carried[name] = record.carried
                if record.cursor is not None and record.cursor.succeeded == record.count:
                    solved.append((record.submitted_s, name))
        for _, name in sorted(solved)[:-SOLVED_DIRECTORIES_MAX]:
            del carried[name]
        return carried


def _is_active_attempt(batch: ActiveBatch, job: BatchJobExit) -> bool:
    """Returns False for an exit that has been counted, or that belongs to an earlier namesake."""
    if batch.number != job.number or job.index not in batch.core.cursor.active:
        return False
    return job.attempt == batch.core.job_number(job.index)


def _with_jobs(state: ClusterBatch, batch: ActiveBatch, indexes: list[int]) -> ClusterBatch:
    attempts = {index: number for index in indexes if (number := batch.core.job_number(index))}
    recordings = {index: sources for index in indexes if (sources := _recordings(batch, index))}
    return replace(state, active=indexes, attempts=attempts, recordings=recordings)


def _recordings(batch: ActiveBatch, index: int) -> tuple[RecordingSource, ...]:
    """Returns the processes whose replies an active task's job reuses."""
    config = batch.core.config
    if not config.has_transcripts or config.restart == "always":
        return ()
    return tuple(
        RecordingSource(attempt.node, attempt.pid, attempt.latest_result_id)
        for attempt in continuation_of(batch.core.result(index)).attempts[-ATTEMPTS_MAX:]
        if attempt.pid
    )
