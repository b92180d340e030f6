"""Reads the logs of a cluster job's attempts from the nodes that ran or keep them.

An `Attempt` is a node and a process ID. A VM that moves continues in a new attempt, so its log
joins a *run* of attempts, which clients know by the first. `stream_logs` calls `earlier`, `current`
and `read`, and then `advance` to wait for a restart.
"""

from __future__ import annotations

from contextlib import aclosing, closing, suppress
from itertools import pairwise
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from msgspec.structs import replace

from maxwell.cluster.core.job_status import exit_record_of
from maxwell.cluster.http.results import ResultReader
from maxwell.cluster.jobs.result_search import Wanted
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.http.job_logs import Attempt, LogQuery, stream_logs
from maxwell.node.http.responses import ClosingStreamingResponse
from maxwell.records.api.models import API
from maxwell.records.log_files import FrameDecoder, frame

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping

    from starlette.responses import Response

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.member import Member
    from maxwell.node.http.job_logs import LocalLogs


class ClusterLogs:
    """The `LogSource` for a cluster job. The caller must have authorised access to `row`."""

    def __init__(
        self,
        member: Member,
        locator: JobLocator,
        row: JobRow,
        parameters: Mapping[str, str],
        open_local: Callable[[str, LogQuery], Awaitable[LocalLogs]],
    ) -> None:
        self._results = ResultReader(member, locator)
        self._member, self._locator, self._row = member, locator, row
        self._query = LogQuery(parameters)
        self._forwarded = {k: v for k, v in parameters.items() if k in ("follow", "text", "stream")}
        self._open_local = open_local
        self._opened: dict[Attempt, AsyncGenerator[bytes]] = {}

    async def response(self) -> Response:
        """Returns the response. A request for a single attempt fails if no node has its log."""
        query, row = self._query, self._row
        first_pids = {attempt.pid: run[0].pid for run in _runs(row) for attempt in run}
        query.pid = first_pids.get(query.pid, query.pid)
        attempts = query.select(row.name, self)
        has_moved = row.vm is not None and bool(row.vm.suspended)
        follows_restarts = query.follow and row.restart != "never" and row.state != "ended"
        if not has_moved and (query.previous or query.pid or not (query.all or follows_restarts)):
            # A single attempt is opened before the response starts, so that it can still fail.
            self._opened = {attempt: await self._open(attempt, query.start) for attempt in attempts}
        chunks = stream_logs(self, query, attempts)
        return ClosingStreamingResponse(chunks, query.media_type, lambda: None)

    def earlier(self) -> list[Attempt]:
        runs = _runs(self._row)
        return [run[0] for run in runs[: len(runs) - len(self.current())]]

    def current(self) -> list[Attempt]:
        has_started = self._row.pid or self._row.vm_checkpoint is not None
        return [run[0] for run in _runs(self._row)[-1:]] if has_started else []

    def restarts(self) -> int:
        return self._row.restarts

    def read(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        return (self._read_one if self._row.vm is None else self._read_vm)(attempt, start)

    async def _read_vm(self, first: Attempt, start: int) -> AsyncGenerator[bytes]:
        """Reads a VM's output from each node that it has run on, as a single log."""
        attempt: Attempt | None = first
        skip = 0
        if _continuation(self._row, first) is not None:
            start, skip = 0, start  # The offset may be beyond the first node's part.
        while attempt is not None:
            async with aclosing(self._read_one(attempt, start)) as chunks:
                async for chunk in chunks:
                    if len(chunk) > skip:
                        yield chunk[skip:]
                    skip = max(0, skip - len(chunk))
            attempt, start = await self._next_part(attempt), 0

    async def _next_part(self, attempt: Attempt) -> Attempt | None:
        """Returns the attempt that continues a VM's attempt. A follower waits for it."""
        member, before = self._member, self._row

        def latest() -> JobRow:
            row = member.jobs.get(before.name)
            if row is None or row.id != before.id:
                return replace(before, state="ended")
            return member.reconciler.with_local_state(row)

        def is_decided() -> bool:
            row = latest()
            if row.state == "ended" or _continuation(row, attempt) is not None:
                return True
            is_suspended = row.vm is not None and attempt in row.vm.suspended
            has_restarted = attempt in row.previous and not is_suspended
            return has_restarted or (row.restart == "never" and self._locator.is_lost(row))

        if self._query.follow and _continuation(before, attempt) is None:
            await member.rows.wait_until(is_decided, job=before.name)
        return _continuation(before, attempt) or _continuation(latest(), attempt)

    async def _read_one(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        try:
            chunks = self._opened.pop(attempt, None) or await self._open(attempt, start)
            async with aclosing(chunks):
                async for chunk in chunks:
                    yield chunk
        except MaxwellError as error:
            if error.code == "MX2000":  # This node has stopped.
                raise
            if note := self._query.format.note(f"failed to read the log: {error.message}"):
                yield note

    async def advance(self) -> bool:
        before = self._row
        if before.state == "ended" or (before.restart == "never" and before.pid):
            return False

        def has_changed() -> bool:
            row = self._member.jobs.get(before.name)
            if row is None or row.id != before.id:
                return True
            row = self._member.reconciler.with_local_state(row)
            has_started = row.pid and (row.node, row.pid) != (before.node, before.pid)
            if has_started or row.restarts > before.restarts or row.state == "ended":
                self._row = row
            return self._row is not before

        await self._member.rows.wait_until(has_changed, job=before.name)
        return self._row is not before

    async def _open(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        """Prefers the kept log of an exited attempt, since its node may have deleted its own."""
        row, ended = self._row, exit_record_of(self._row.ending)
        wanted = Wanted(row.name, row.id, pid=attempt.pid, node=attempt.node)
        if ended and ended.result_id and attempt == (row.node, row.pid):
            wanted = Wanted.by_id(row.name, ended.result_id)
        if row.state == "ended" or attempt in row.previous:
            with suppress(MaxwellError):
                kept = await self._results.open(wanted, self._forwarded | {"from": str(start)})
                return self._whole_frames(kept, start, may_break=False)
        if attempt.node == self._member.name:
            return self._read_local(attempt, start)
        chunks = self._locator.stream_while_up(
            attempt.node, await self._open_remote(attempt, start)
        )
        return self._whole_frames(chunks, start, may_break=self._query.follow)

    async def _read_local(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        with closing(await self._open_local(self._row.name, self._query)) as logs:
            async with aclosing(logs.read(attempt, start)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def _whole_frames(
        self, chunks: AsyncIterator[bytes], start: int, *, may_break: bool
    ) -> AsyncGenerator[bytes]:
        # A partial frame from a failed node would corrupt the next attempt's output.
        frames = None if self._query.format.as_text or start else FrameDecoder()
        try:
            async for chunk in chunks:
                if frames is None:
                    yield chunk
                elif complete := b"".join(frame(*part) for part in frames.feed(chunk)):
                    yield complete
        except NodeError:
            if not may_break:  # For a follower, the attempt has ended with its node.
                raise

    async def _open_remote(self, attempt: Attempt, start: int) -> AsyncIterator[bytes]:
        if attempt.node not in self._member.reconciler.members:
            raise NodeError(f"the log is on node {attempt.node}, which was removed", code="MX2031")
        if not self._locator.is_up(attempt.node):
            raise NodeError(
                f"node {attempt.node} is not responding",
                code="MX2031",
                hint="check its status with `maxwell node ls`",
            )
        query = urlencode({**self._forwarded, "from": start, "pid": attempt.pid})
        path = f"{API}/processes/{self._row.name}/logs?{query}"
        return (await self._member.relay.stream(attempt.node, path))[1]


def _runs(row: JobRow) -> list[list[Attempt]]:
    """Groups a job's attempts, oldest first. A group is one run of a VM on several nodes."""
    suspended = () if row.vm is None else row.vm.suspended
    runs: list[list[Attempt]] = []
    for attempt in (*row.previous, *([(row.node, row.pid)] if row.pid else [])):
        if runs and runs[-1][-1] in suspended:
            runs[-1].append(Attempt(*attempt))
        else:
            runs.append([Attempt(*attempt)])
    return runs


def _continuation(row: JobRow, attempt: Attempt) -> Attempt | None:
    """Returns the attempt that resumed the checkpoint of `attempt`, if there is one."""
    pairs = (pair for run in _runs(row) for pair in pairwise(run))
    return next((after for before, after in pairs if before == attempt), None)
