"""Takes a job's results from the node that ran it to the directory that it was submitted from.

`row.sent` and `row.folder` are digests of archives: the directory as submitted, and as `save` finds
it on the job's node. They are equal if nothing has changed. `run` writes the latter to the path
`row.folder_at` on `row.directory_node`, and then clears that path. A *kept* result also stays on
two nodes for downloads; see `kept_results`. Any other is *retained* if it cannot be written back.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections import defaultdict
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.batch.directories.claims import refusal
from maxwell.cluster.core.job_status import (
    download_advice,
    exit_record_of,
    has_kept_result,
    result_nodes,
    with_missing_results,
    without_results,
)
from maxwell.cluster.jobs.error_boundary import as_job_error, log_errors
from maxwell.cluster.jobs.judge_inputs import JudgeInputs
from maxwell.cluster.jobs.peer_files import UNREACHABLE, ReplicationRequest
from maxwell.cluster.jobs.workdir_transfer import (
    RETAIN_DAYS,
    Delivery,
    directory_name,
    undelivered_path,
)
from maxwell.config.exclusions import requested_patterns
from maxwell.errors import MaxwellError
from maxwell.node.async_tasks import spawn
from maxwell.node.storage.uploads import InsufficientStorage, UploadStore
from maxwell.records.api.models import Submission
from maxwell.records.api.state_dir import UPLOADS_DIR
from maxwell.records.task_results import RESULT_DAYS
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow, VmCheckpoint
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.records.api.models import Process

POLL_INTERVAL_S: Final = 0.5
BATCH_DELAY_S: Final = 0.025
"""How long a batch's exits gather. Each job holds its slot until its results are delivered."""
RETRY_MS: Final = 2_000
SPACE_WAIT_MS: Final = 60_000
"""Once the disk has been full for this long, clients and batches stop waiting for results."""


class SavedResults(NamedTuple):
    """The files that an attempt has left."""

    record: Amendment | None = None
    """Adds them to the job's row, if the cluster accepts the attempt's exit."""
    error: str = ""
    """Why some are missing."""
    id: str = ""
    """`Process.result_id`; empty unless the kept result is complete."""


def _process(row: JobRow) -> dict[str, object]:
    return msgspec.json.decode(row.work or "{}", type=Submission).process or {}


class ResultDelivery:
    """Saves, writes back and finally deletes the archives of jobs' results."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._finished: dict[str, JobRow | None] = {}
        """The unrecorded deliveries by job ID. The value is None if the archive must stay."""
        self._retry_at_ms: dict[str, int] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_batch_exits = asyncio.Event()
        self._due = member.reconciler.due_jobs()
        member.job_listeners.append(self._on_row)

    def _on_row(self, name: str) -> None:
        row = self._member.jobs.get(name)
        if row and row.batch and row.state == "ended" and row.directory_node == self._member.name:
            self._has_batch_exits.set()

    async def save(
        self, row: JobRow, process: Process, checkpoint: VmCheckpoint | None
    ) -> SavedResults:
        """Archives an attempt's directory, and keeps it and the logs on two nodes."""
        member, directory = self._member, directory_name(row.name, row.fence)
        if not row.folder:  # The job has no directory, only logs.
            return SavedResults(id=(await member.results.keep(row, process, ""))[0])
        if row.judged is not None:  # It ran only a judge.
            return await self._save_verdict(row, process)
        if not member.directories.may_be_damaged(directory):
            saved = await asyncio.to_thread(
                member.directories.save, directory, row.sent, requested_patterns(_process(row))
            )
        elif checkpoint is None:  # The node has crashed, so the files cannot be trusted.
            saved = await asyncio.to_thread(member.directories.set_aside, directory)
        else:
            return SavedResults()  # The VM repeats all of its changes when it resumes.
        error = saved.error or ("" if row.vm is None else row.vm.results_error)
        archive = "" if saved.digest == row.sent else saved.digest
        if error or checkpoint:  # The files are incomplete or not final: keep only the logs.
            await member.results.keep(row, without_results(process, error), "")
            result_id, holders = "", []
        else:
            result_id, holders = await member.results.keep(row, process, archive)
        copies, warnings = [member.name, *holders], list(saved.warnings)
        if archive and result_id:
            if len(holders) == 1 < len(member.reconciler.members):
                warnings.append("had the only copy of the results; it makes another once it can")
            await asyncio.to_thread(member.directories.delete_results, archive)
        elif archive:  # No kept result has these files, so they need a copy of their own.
            warnings += await self._replicate(row, saved.digest)
            copies.append(member.files.replicas.node_of(saved.digest))
            for node in () if checkpoint is None else checkpoint.holders:
                with suppress(MaxwellError):  # The node fetches it when it needs it.
                    await member.files.replicas.copy_to(node, [saved.digest])
                    copies.append(node)
        add_warnings = member.files.report(row, warnings)

        def record(row: JobRow) -> JobRow:
            if row.vm is not None and saved.warnings:
                row = replace(row, vm=replace(row.vm, has_unsaved_files=True))
            if row.vm is not None:
                row = replace(row, vm=replace(row.vm, results_error=error if checkpoint else ""))
            if saved.digest:
                nodes = tuple(dict.fromkeys(filter(None, copies)))
                row = replace(row, folder=saved.digest, copies=nodes)
            return add_warnings(row)

        return SavedResults(record, error, result_id)

    async def _save_verdict(self, row: JobRow, process: Process) -> SavedResults:
        """Keeps the logs of a job that ran only a judge, with its attempt's files for downloads.

        The judge's own changes are dropped, so nothing is written back.
        """
        member, directory = self._member, directory_name(row.name, row.fence)
        if member.directories.may_be_damaged(directory):
            return SavedResults(error="the node crashed, so its judge may have seen damaged files")
        await asyncio.to_thread(member.directories.discard, directory)
        try:
            archive = await JudgeInputs(member, row).archive()
        except MaxwellError:  # The attempt's own result still has its files and logs.
            return SavedResults()
        result_id, _ = await member.results.keep(row, process, archive)
        return SavedResults(id=result_id)

    async def _replicate(self, row: JobRow, digest: str) -> list[str]:
        """Copies an archive to a peer, waiting out a lost connection. Returns warnings."""
        member, reconciler = self._member, self._member.reconciler
        while True:
            try:
                await member.files.replicas.ensure([digest], [row.directory_node])
            except MaxwellError as error:
                is_online = member.relay.is_connected and reconciler.has_lease(member.now_ms())
                if is_online:
                    return [f"failed to copy the results to a second node: {error.message}"]
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                return []

    async def run(self) -> None:
        """Delivers the results of finished jobs, until cancelled.

        A delivery is either put off (`_retry_at_ms`) or reaches `_finish`, which amends the row.
        Its archive is deleted only in a later pass, once the store has recorded that.
        """
        member = self._member
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(until_tick_s(POLL_INTERVAL_S)):
                    await self._has_batch_exits.wait()
                    await asyncio.sleep(BATCH_DELAY_S)
            self._has_batch_exits.clear()
            if not (member.is_connected and member.reconciler.has_lease(member.now_ms())):
                continue  # This node's view of the jobs may be stale.
            rows = filter(None, self._due.take().values())
            ended = {row.id: row for row in rows if row.state == "ended" and row.folder_at}
            for id_, row in ended.items():  # They stay due until the store records their delivery.
                self._due.add(id_, row.name)
            self._delete([self._finished.pop(id_) for id_ in self._finished.keys() - ended.keys()])
            now_ms = member.now_ms()
            self._retry_at_ms = {id_: ms for id_, ms in self._retry_at_ms.items() if ms > now_ms}
            for id_, row in ended.items():
                if id_ in self._finished or id_ in self._retry_at_ms:
                    continue
                if row.directory_node != member.name:
                    if self._must_close(row):
                        reason = f"node {row.directory_node} was removed"
                        await self._abandon(row, reason, is_excused=has_kept_result(row))
                elif not (row.awaits_space and member.reconciler.health.has_storage_problem):
                    await self._write_back(row)

    def _must_close(self, row: JobRow) -> bool:
        """Returns whether to end a delivery to a node that is removed, or down and owed nothing."""
        reconciler = self._member.reconciler
        node = reconciler.nodes.get(row.directory_node)
        if node is None or node.is_up or not (node.is_removed or row.folder == row.sent):
            return False
        return self._member.files.is_responsible(row)

    async def _write_back(self, row: JobRow) -> None:
        member = self._member
        directory = row.task_directory
        if directory and await asyncio.to_thread(refusal, Path(row.folder_at), directory):
            self._retry_at_ms[row.id] = member.now_ms() + RETRY_MS  # The results are paid for.
            return
        try:
            delivery = Delivery([]) if row.folder == row.sent else await self._deliver(row)
        except Exception as cause:
            error = as_job_error(cause)
            if await self._defer_if_full(row):
                return
            if error.code == UNREACHABLE and await self._may_arrive(row):
                self._retry_at_ms[row.id] = member.now_ms() + RETRY_MS
            else:
                await self._abandon(row, error.message, is_excused=self._has_expired(row))
            return
        if delivery.error and await self._defer_if_full(row):
            return
        if delivery.error and not delivery.is_kept:
            delivery.warnings.extend(await self._retain(row))
        self._finish(row, delivery)

    async def _deliver(self, row: JobRow) -> Delivery:
        member, sources = self._member, self._member.files.sources_of(row)
        with suppress(MaxwellError):  # `write_back` reports it and retains the results.
            await member.files.fetch([row.sent], sources, verify=True)
        write = partial(
            member.directories.write_back,
            row.folder,
            row.sent,
            Path(row.folder_at),
            row.name,
            row.vm,
            patterns=requested_patterns(_process(row)),
            is_task=row.is_task,
            task_directory=row.task_directory,
        )
        with suppress(InsufficientStorage):
            await member.files.fetch([row.folder], sources, verify=True, is_exhaustive=False)
            return await asyncio.to_thread(write)
        # The job's directory may be on another disk than the node's state.
        with tempfile.TemporaryDirectory(prefix="maxwell-results-") as spare:
            store = UploadStore(Path(spare, UPLOADS_DIR), member.clock)
            await member.files.with_store(store).fetch([row.folder], sources, is_exhaustive=False)
            return await asyncio.to_thread(write, store=store)

    async def _defer_if_full(self, row: JobRow) -> bool:
        """Returns whether this node's disk is full, in which case the delivery is repeated."""
        member, health = self._member, self._member.reconciler.health
        await member.check_health()
        if not health.has_storage_problem:
            return False
        self._retry_at_ms[row.id] = member.now_ms() + RETRY_MS
        if health.problem_ms(member.now_ms()) >= SPACE_WAIT_MS:
            member.rows.amend(row, partial(replace, awaits_space=True))
        return True

    async def _may_arrive(self, row: JobRow) -> bool:
        """Returns whether a peer has a job's results, or may have them when it returns."""
        for node in {*result_nodes(row)} - {self._member.name}:
            if await self._member.files.may_have(node, row.folder):
                return True
        return False

    def _has_expired(self, row: JobRow) -> bool:
        if not ((ended := exit_record_of(row.ending)) and ended.result_id):
            return False
        age = self._member.clock.utc_now() - datetime.fromisoformat(ended.submitted_at)
        return age >= timedelta(days=RESULT_DAYS, milliseconds=ended.age_ms)

    async def _abandon(self, row: JobRow, reason: str, *, is_excused: bool) -> None:
        """Gives up writing results back, which fails the job unless it `is_excused`."""
        if row.folder == row.sent:
            self._finish(row, Delivery([]))
        else:
            error = f"results not written back: {reason}"
            self._finish(
                row, Delivery([error, *await self._retain(row)], "" if is_excused else error)
            )

    async def _retain(self, row: JobRow) -> list[str]:
        """Asks a node that has a job's results to retain them; returns a warning saying where."""
        if has_kept_result(row):
            return [download_advice(row.batch or row.name)]
        for name in result_nodes(row):
            node = self._member.reconciler.nodes.get(name)
            if node is not None and node.is_up:
                with suppress(MaxwellError):
                    await self._send(name, ReplicationRequest([], undelivered=[row.folder]))
                    where = f"on node {name} in STATE/{undelivered_path(row.folder)}"
                    return [f"the complete results are kept for {RETAIN_DAYS} days {where}"]
        return []

    def _finish(self, row: JobRow, delivery: Delivery) -> None:
        member = self._member
        add_warnings = member.files.report(row, delivery.warnings)
        is_deletable = row.folder != row.sent and (delivery.is_kept or not delivery.error)
        self._finished[row.id] = row if is_deletable else None
        member.rows.amend(row, partial(_closed, add_warnings, delivery))

    def _delete(self, rows: list[JobRow | None]) -> None:
        """Deletes archives on all nodes. A copy on an unreachable node expires instead."""
        digests = defaultdict[str, list[str]](list)
        for row in filter(None, rows):
            for node in {self._member.name, *row.copies}:
                digests[node].append(row.folder)
        for node, delivered in digests.items():
            spawn(self._tasks, self._delete_on(node, delivered))

    async def _delete_on(self, node: str, digests: list[str]) -> None:
        with log_errors("deleting delivered results"), suppress(MaxwellError):
            await self._send(node, ReplicationRequest([], delivered=digests))

    async def _send(self, node: str, request: ReplicationRequest) -> None:
        if node == self._member.name:
            await self._member.files.serve(request)
        else:
            await request.send(self._member.relay, node)


def _closed(add_warnings: Amendment, delivery: Delivery, row: JobRow) -> JobRow:
    """Returns a job's row with the outcome of its delivery, unless it already has one."""
    if not row.folder_at:
        return row
    ending = with_missing_results(row.ending, delivery.error, has_conflicts=delivery.has_conflicts)
    return add_warnings(replace(row, folder_at="", awaits_space=False, ending=ending))
