"""Submits the jobs of portable batches, which can run on any node, to the cluster.

The engine stores each batch and decides which indexes may run, up to the `parallel` limit. A job's
ID is derived from its index. After a daemon restart, the submitter therefore finds the existing row
and does not run the job twice.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.api import models as api
from maxwell.cluster.core.job_status import process_of, with_cost
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs.error_boundary import as_job_error, log
from maxwell.config.batches import INDEX_VARIABLE, member_name, split_member_name
from maxwell.daemon.rpc import batch_messages, messages
from maxwell.errors import InsufficientEnergy, MaxwellError
from maxwell.records.exit_causes import Cancellation
from maxwell.units import format_energy

if TYPE_CHECKING:
    from maxwell.cluster.http.job_registration import JobRegistration
    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.http.kill import JobKiller
    from maxwell.cluster.member import Member
    from maxwell.daemon.http.engine_client import EngineClient

_BATCH_KEYS: Final = ("count", "parallel", "start_after")
"""Settings that apply to a whole batch instead of each job."""
POLL_INTERVAL_S: Final = 0.5
"""Interval between checks for killed batches, and between retries."""
KILL_RETRY_S: Final = 6.0
"""Interval between kill requests, which is longer than a command's grace period."""
_TRANSIENT_CODES: Final = ("MX2000", "MX2007", "MX2030", "MX2034")
"""The node is stopping, the cluster is unreachable, or storage is full."""


class BatchSubmitter:
    """Submits and monitors one cluster job for each active index of this node's batches."""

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
        self._tasks: dict[str, asyncio.Task[batch_messages.BatchJobExit]] = {}
        """The task that follows each active job, by job ID."""
        self._batches: dict[int, batch_messages.ClusterBatch] = {}
        self._wakeup = asyncio.Event()
        self._funds_lock = asyncio.Lock()

    async def submit(self, request: messages.Submit, template: JobRow) -> list[str]:
        """Stores a batch in the engine and returns its name."""
        request = replace(request, cluster_job=msgspec.json.encode(template).decode())
        try:
            return (await self._engine.request(request, messages.SubmitResult)).names
        finally:
            self._wakeup.set()

    async def run(self) -> None:
        """Reports exited jobs to the engine and submits the next jobs, until cancelled."""
        try:
            while True:
                self._wakeup.clear()
                timeout_s = POLL_INTERVAL_S
                with suppress(MaxwellError):  # The disk is full or the node is stopping.
                    await self._sync()
                    timeout_s = POLL_INTERVAL_S if self._batches else None
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._wakeup.wait()
        finally:
            while self._tasks:
                self._tasks.popitem()[1].cancel()

    async def _sync(self) -> None:
        exits = {id_: task.result() for id_, task in self._tasks.items() if task.done()}
        request = batch_messages.SyncBatches(list(exits.values()))
        batches = (await self._engine.request(request, batch_messages.ClusterBatches)).batches
        for id_ in exits:
            del self._tasks[id_]
        self._batches = {batch.number: batch for batch in batches}
        templates = [msgspec.json.decode(batch.template, type=JobRow) for batch in batches]
        for batch, template in zip(batches, templates, strict=True):
            for index in batch.active:
                if (id_ := _job_id(template, index)) not in self._tasks:
                    self._tasks[id_] = asyncio.create_task(self._run_job(batch, template, index))
                    self._tasks[id_].add_done_callback(lambda _: self._wakeup.set())
        self._member.files.batch_templates = templates
        self._member.retained_ids = set(self._tasks)
        if any(batch.cancellation for batch in batches):
            self._member.wake()

    async def _run_job(
        self, batch: batch_messages.ClusterBatch, template: JobRow, index: int
    ) -> batch_messages.BatchJobExit:
        result = batch_messages.BatchJobExit(batch.name, batch.number, index)
        row = _job_row(batch.name, template, index)
        while True:
            await self._member.wait_until(lambda: self._member.is_connected)
            try:
                if self._stored(row) is not None:
                    return replace(result, status=await self._wait(row, batch.number))
                if self._kill_reason(batch.number) is not None:
                    return result
                if await self._register(row, template):
                    continue
            except Exception as cause:
                error = as_job_error(cause)
                if error.code not in _TRANSIENT_CODES:
                    reason = f"failed to submit {row.name}: {error.message}"
                    log(reason)
                    if error.code == "MX2005":  # Only this job's name is taken.
                        return result
                    outcome = "bankrupt" if error.code == "MX1301" else "lost"
                    return replace(
                        result, cancellation=Cancellation(outcome, reason, "start_failed")
                    )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _register(self, row: JobRow, template: JobRow) -> bool:
        """Adds a job to the cluster store, or returns False if it has to wait for funds."""
        async with self._funds_lock:
            if not await self._is_affordable(row, template):
                return False
            await self._registration.register(row, is_named=True)
            await self._member.wait_until(lambda: self._stored(row) is not None)
        if row.restart != "never":
            await self._member.files.replicate(row)
        return True

    async def _is_affordable(self, row: JobRow, template: JobRow) -> bool:
        """Returns whether the account can fund a job of the batch `template` now.

        Raises:
            InsufficientEnergy: MX1301 if it cannot, and has no income, and no other job of the
                batch can refund credits.
        """
        unsettled = [
            self._member.reconciler.with_local_state(job)
            for job in self._member.jobs.values()
            if (job.state != "ended" or job.lives or job.grants)
            and (job.home, job.account) == (row.home, row.account)
        ]
        promised = sum(job.funds for job in unsettled if not (job.pid or job.lives or job.grants))
        listing = await self._engine.request(messages.ListAccounts(), messages.AccountList)
        account = next((a for a in listing.accounts if a.name == row.account), None)
        if account is None or account.balance_credits - promised >= row.funds:
            return True
        own = (job for job in unsettled if _is_in_batch(job, template))
        if account.share_ppm or any(map(self._may_refund, own)):
            return False
        raise InsufficientEnergy(
            f"account {account.name!r} has {format_energy(account.balance_credits)}, but the job "
            f"requires {format_energy(row.funds)}"
        )

    def _may_refund(self, job: JobRow) -> bool:
        """Returns whether an unsettled job can refund credits even if no failed node returns."""
        if job.state != "ended":
            return not self._is_over(job)
        return bool(job.grants) or any(self._locator.is_up(attempt.node) for attempt in job.lives)

    async def _wait(self, row: JobRow, number: int) -> api.Process | None:
        """Returns a job's final status. Kills the job first if the batch is killed."""
        member = self._member
        await member.wait_until(lambda: self._is_over(row) or self._kill_reason(number) is not None)
        while not self._is_over(row):
            if (stored := self._stored(row)) is not None:
                with suppress(MaxwellError):  # The job has just exited, or its node is unreachable.
                    current = member.reconciler.with_local_state(stored)
                    await self._killer.kill(current, self._kill_reason(number) or "")
            await member.wait_until(lambda: self._is_over(row), timeout_s=KILL_RETRY_S)
        stored = self._stored(row)
        return None if stored is None else _status_with_total_cost(stored)

    def _is_over(self, row: JobRow) -> bool:
        """Returns whether a job has delivered its results, or is lost and will not restart."""
        stored = self._stored(row)
        if stored is None:
            return self._member.is_connected
        if stored.state == "ended":
            nodes = (stored.node, stored.directory_node)
            return not (stored.folder_at and all(map(self._locator.is_up, nodes)))
        return stored.restart == "never" and self._locator.is_lost(stored)

    def _stored(self, row: JobRow) -> JobRow | None:
        stored = self._member.jobs.get(row.name)
        return stored if stored is not None and stored.id == row.id else None

    def _kill_reason(self, number: int) -> str | None:
        cancellation = self._batches[number].cancellation
        return cancellation.reason if cancellation and cancellation.outcome == "killed" else None


def _status_with_total_cost(row: JobRow) -> api.Process:
    """Returns the status of a job's last attempt, with the energy and credits of all attempts."""
    return with_cost(process_of(row), row.previous_cost)


def _job_id(template: JobRow, index: int) -> str:
    return hashlib.sha256(f"{template.id}\n{index}".encode()).hexdigest()[:32]


def _is_in_batch(job: JobRow, template: JobRow) -> bool:
    return job.id == _job_id(template, split_member_name(job.name)[1])


def _job_row(batch: str, template: JobRow, index: int) -> JobRow:
    """Returns the row for one index of a batch, as a plain job that older nodes can run."""
    name = member_name(batch, index)
    spec = msgspec.json.decode(template.work, type=api.Submission)
    process = {k: v for k, v in (spec.process or {}).items() if k not in _BATCH_KEYS}
    env = cast("dict[str, object]", process.get("env", {}))
    process["env"] = env | {INDEX_VARIABLE: str(index)}
    return replace(
        template,
        name=name,
        id=_job_id(template, index),
        work=msgspec.json.encode(replace(spec, process=process)).decode(),
        made_at=datetime.now(UTC).isoformat(timespec="seconds"),
    )
