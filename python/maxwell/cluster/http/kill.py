"""Handles kill requests for jobs anywhere in the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace
from starlette.responses import Response

from maxwell.api import models as api
from maxwell.cluster.core.actions import WriteJob
from maxwell.cluster.core.job_status import process_of
from maxwell.cluster.http.job_registration import WRITE_RETRY_S, cluster_timeout_error
from maxwell.daemon.http.responses import JSON_TYPE, encode, json_response
from maxwell.daemon.rpc import messages
from maxwell.errors import MaxwellError, NodeError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member

KILL_TIMEOUT_S = 10.0
"""Timeout for recording the kill of a job that is not running on any node."""


class JobKiller:
    """Kills cluster jobs, using `kill_process` for local processes."""

    def __init__(
        self, member: Member, kill_process: Callable[[messages.Kill], Awaitable[Response]]
    ) -> None:
        self._member = member
        self._kill_process = kill_process

    async def kill_local(self, name: str, reason: str) -> Response:
        """Kills a job running on this node and prevents its restart."""
        self._member.local_jobs.killed.add(name)
        row = self._member.jobs.get(name)
        try:
            return await self._kill_process(messages.Kill(name, reason))
        except MaxwellError as error:
            if error.code != "MX2002" or row is None or not row.is_movable:
                raise
        return await self._kill_between_attempts(row, reason)

    async def _kill_between_attempts(self, row: JobRow, reason: str) -> Response:
        """Kills a movable job whose local process has just exited or has not started yet.

        The job may already run elsewhere, if the request came from a node with an outdated row.
        """
        member = self._member

        def has_moved_on() -> bool:
            current = member.jobs.get(row.name)
            if current is None or current.state != "running":
                return True
            return (current.node, current.fence) != (member.name, row.fence)

        if not await member.wait_until(has_moved_on, timeout_s=KILL_TIMEOUT_S, job=row.name):
            raise cluster_timeout_error(f"{row.name!r} was not killed")
        member.local_jobs.killed.discard(row.name)
        current = member.jobs.get(row.name)
        if current is None or current.id != row.id:
            current = replace(row, state="ended")
        if current.state == "ended":
            return json_response(process_of(current, self._member.clock))
        return await self.kill(current, reason)

    async def kill(self, row: JobRow, reason: str) -> Response:
        """Kills a job and returns its resulting status.

        Raises:
            NodeError: MX2002 if it has already ended, MX2030 if the cluster is unreachable, MX2034
                if JetStream is full.
        """
        reconciler, local_name = self._member.reconciler, self._member.name
        if row.state == "running" and row.node == local_name:
            return await self.kill_local(row.name, reason)
        node = reconciler.nodes.get(row.node)
        if row.state == "running" and node is not None and node.is_up:
            body = encode(api.Kill(reason=reason))
            path = f"/v1/cluster/jobs/{row.name}/kill"
            response = await self._member.relay.request(row.node, "POST", path, body)
            return Response(response.body, media_type=JSON_TYPE)
        if row.state == "ended":
            raise NodeError(
                f"process {row.name!r} has exited",
                code="MX2002",
                hint=f"run `maxwell why {row.name}` for details",
            )
        return await self._mark_killed(row, reason)

    async def _mark_killed(self, row: JobRow, reason: str) -> Response:
        """Marks a job as killed when no live node is running it.

        Raises:
            NodeError: MX2030 if the cluster is unreachable, MX2034 if JetStream is full.
        """
        reconciler, member = self._member.reconciler, self._member
        # Readers of the record add the cost of a VM's earlier attempts.
        exit_record = replace(
            process_of(replace(row, vm=None), member.clock),
            state="dead",
            outcome="killed",
            cause="kill_requested",
            reason=reason,
        )
        ended_row = replace(
            row, state="ended", ending=encode(exit_record).decode(), refused=(), reason=""
        )
        deadline_ms = member.now_ms() + KILL_TIMEOUT_S * 1_000
        while member.now_ms() < deadline_ms:
            try:
                if not reconciler.is_restoring(member.now_ms()):
                    await member.write(WriteJob(ended_row, reconciler.revision_of(row.name)))
            except NodeError as error:
                error.message += f": {row.name!r} was not killed"
                raise
            await member.wait_until(
                lambda: reconciler.jobs.get(row.name) is not row,
                timeout_s=WRITE_RETRY_S,
                job=row.name,
            )
            current = reconciler.jobs.get(row.name)
            if current is None or current.id != row.id or current.state == "ended":
                return json_response(
                    exit_record if current is None else process_of(current, self._member.clock)
                )
            if current is not row:
                return await self.kill(current, reason)  # The row changed concurrently.
        raise cluster_timeout_error(f"{row.name!r} was not killed")
