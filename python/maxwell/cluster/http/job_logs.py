"""Reads the logs of a cluster job's attempts from the nodes that ran them."""

from __future__ import annotations

from contextlib import aclosing, closing
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from maxwell.api.log_files import FrameDecoder, frame
from maxwell.api.models import API
from maxwell.daemon.http.job_logs import Attempt, LogQuery, stream_logs
from maxwell.daemon.http.responses import ClosingStreamingResponse
from maxwell.errors import MaxwellError, NodeError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping

    from starlette.responses import Response

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.member import Member
    from maxwell.daemon.http.job_logs import LocalLogs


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
        self._member, self._locator, self._row = member, locator, row
        self._query = LogQuery(parameters)
        self._forwarded = {k: v for k, v in parameters.items() if k in ("follow", "text", "stream")}
        self._open_local = open_local
        self._opened: dict[Attempt, AsyncIterator[bytes]] = {}

    async def response(self) -> Response:
        """Returns the response. A request for a single attempt fails if its node is down."""
        query, row = self._query, self._row
        attempts = query.select(row.name, self)
        follows_restarts = query.follow and row.restart != "never" and row.state != "ended"
        if query.previous or query.pid or not (query.all or follows_restarts):
            self._opened = {
                attempt: await self._open_remote(attempt, query.start)
                for attempt in attempts
                if attempt.node != self._member.name
            }
        chunks = stream_logs(self, query, attempts)
        return ClosingStreamingResponse(chunks, query.media_type, lambda: None)

    def earlier(self) -> list[Attempt]:
        return [Attempt(*attempt) for attempt in self._row.previous]

    def current(self) -> list[Attempt]:
        return [Attempt(self._row.node, self._row.pid)] if self._row.pid else []

    def restarts(self) -> int:
        return self._row.restarts

    async def read(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        try:
            if attempt.node == self._member.name:
                chunks = self._read_local(attempt, start)
            else:
                chunks = self._read_remote(attempt, start)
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

        await self._member.wait_until(has_changed)
        return self._row is not before

    async def _read_local(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        with closing(await self._open_local(self._row.name, self._query)) as logs:
            async with aclosing(logs.read(attempt, start)) as chunks:
                async for chunk in chunks:
                    yield chunk

    async def _read_remote(self, attempt: Attempt, start: int) -> AsyncGenerator[bytes]:
        chunks = self._opened.pop(attempt, None) or await self._open_remote(attempt, start)
        # A partial frame from a failed node would corrupt the next attempt's output.
        frames = None if self._query.format.as_text or start else FrameDecoder()
        async for chunk in self._locator.stream_while_up(attempt.node, chunks):
            if frames is None:
                yield chunk
            elif complete := b"".join(frame(*part) for part in frames.feed(chunk)):
                yield complete

    async def _open_remote(self, attempt: Attempt, start: int) -> AsyncIterator[bytes]:
        if not self._locator.is_up(attempt.node):
            raise NodeError(
                f"node {attempt.node} is not responding",
                code="MX2031",
                hint="check its status with `maxwell node ls`",
            )
        query = urlencode({**self._forwarded, "from": start})
        path = f"{API}/processes/{self._row.name}/logs?{query}"
        is_latest = (
            attempt == [a for a in self.earlier() + self.current() if a.node == attempt.node][-1]
        )
        # Version 1 nodes reject `pid` and serve only their latest attempt.
        if self._member.reconciler.nodes[attempt.node].schema_max > 1 or not is_latest:
            path += f"&pid={attempt.pid}"
        return (await self._member.relay.stream(attempt.node, path))[1]
