"""Handles kill requests for jobs anywhere in the cluster.

A kill succeeds once the job's row has its `kill_reason`, or has ended. Whichever node is then
responsible for the job stops it, and none starts it again.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from starlette.responses import Response

from maxwell.cluster.core.job_status import killed_row, process_of
from maxwell.cluster.core.lost_bills import with_lost_bill
from maxwell.cluster.http.row_updates import local_only_text, update_row
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.http.responses import JSON_TYPE, encode, json_response
from maxwell.node.rpc import messages
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member

FORWARD_TIMEOUT_S: Final = 5.0
"""If a job's node has not answered by then, it learns of the kill from the row."""
_UNREACHABLE: Final = "MX2031"


class JobKiller:
    """Kills cluster jobs, using `kill_process` for local processes.

    Its methods return the job's resulting status. They raise `NodeError`: MX2002 if the job has
    already ended, MX2030 if the cluster is unreachable, MX2034 if JetStream is full.
    """

    def __init__(
        self, member: Member, kill_process: Callable[[messages.Kill], Awaitable[Response]]
    ) -> None:
        self._member = member
        self._kill_process = kill_process

    async def kill(self, row: JobRow, reason: str) -> Response:
        if row.state == "ended":
            raise exited_error(row.name)
        if row.state == "running" and row.node == self._member.name:
            return await self.kill_local(row.name, reason)
        if self._runs_on_peer(row):
            try:
                return await self._forward(row, reason)
            except NodeError as error:
                if error.code != _UNREACHABLE:
                    raise
        stored = await self._store(row.name, row.id, reason, f"{row.name!r} was not killed")
        return self._status(stored or killed_row(replace(row, kill_reason=reason)))

    async def kill_local(self, name: str, reason: str) -> Response:
        """Kills a job that last ran on this node. Its process here stops even without NATS."""
        member = self._member
        attempt, row = member.reconciler.attempts.get(name), member.jobs.get(name)
        response, failure = None, f"{name!r} was not killed"
        if attempt is not None and attempt.state == "running":
            attempt.is_final = True
            with suppress(MaxwellError):  # The process has just exited, or the node is stopping.
                response = await self._kill_process(messages.Kill(name, reason, is_binding=True))
            job_id, failure = attempt.id, local_only_text(name, "killed", member.name)
        elif row is not None and row.state != "ended":
            job_id = row.id
        else:
            raise exited_error(name)
        try:
            stored = await self._store(name, job_id, reason, failure)
        except NodeError:
            if response is not None:
                member.reconciler.amend(name, job_id, partial(_with_kill, reason))
            raise
        if response is not None:
            return response
        if stored is None:
            raise exited_error(name)
        return self._status(stored)

    async def _store(self, name: str, job_id: str, reason: str, failure: str) -> JobRow | None:
        member = self._member

        def change(row: JobRow) -> JobRow:
            row = _with_kill(reason, row)
            is_up = row.node == member.name or member.reconciler.membership.ring.is_up(row.node)
            if row.state != "running":
                return killed_row(row, member.clock)
            return row if is_up else killed_row(with_lost_bill(row), member.clock)

        return await update_row(member, name, job_id, change, failure=failure)

    def _runs_on_peer(self, row: JobRow) -> bool:
        is_up = self._member.reconciler.membership.ring.is_up(row.node)
        return row.state == "running" and is_up and row.node != self._member.name

    async def _forward(self, row: JobRow, reason: str) -> Response:
        response = await self._member.relay.request(
            row.node,
            "POST",
            f"/v1/cluster/jobs/{row.name}/kill",
            encode(api.Kill(reason=reason)),
            timeout_s=FORWARD_TIMEOUT_S,
        )
        return Response(response.body, media_type=JSON_TYPE)

    def _status(self, row: JobRow) -> Response:
        return json_response(process_of(row, self._member.clock))


def _with_kill(reason: str, row: JobRow) -> JobRow:
    if row.state == "ended" or row.kill_reason is not None:
        return row
    return replace(row, kill_reason=reason)


def exited_error(name: str) -> NodeError:
    return NodeError(
        f"process {name!r} has exited", code="MX2002", hint=f"run `maxwell why {name}` for details"
    )
