"""Locates the node that runs a process and forwards client requests to it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from maxwell.cluster.core.rows import JobRow
from maxwell.cluster.http.pinned import PEER_TIMEOUT_S, PeerProcesses
from maxwell.daemon.http.grant_auth import REQUEST_GRANT
from maxwell.daemon.http.responses import ClosingStreamingResponse, encode
from maxwell.daemon.rpc import messages
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.requests import Request

    from maxwell.api import models as api
    from maxwell.cluster.member import Member
    from maxwell.daemon.http.engine_client import EngineClient


GONE: Final = "its node is gone"
"""The reason given to waiting clients when a node is down. The process may still resume."""


class JobLocator:
    """Resolves process names to the nodes that run them."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self.elsewhere: Final = PeerProcesses(member)

    async def job(self, request: Request) -> JobRow | None:
        """Returns the requested job's row, or None if the name is not a cluster job."""
        name: str = request.path_params["name"]
        row = None if REQUEST_GRANT.get() else self._member.jobs.get(name)
        if row is not None and row.state == "ended" and await self.elsewhere.has_living(name):
            return None  # A pinned process has reused the name.
        if row is None or row.node == self._member.name:
            return None if row is None else self._member.core.with_local_state(row)
        if self._member.bound.is_living(name) and name not in self._member.core.guests:
            return None  # A local pinned process with this name takes precedence.
        return await self._begun(row)

    async def _begun(self, row: JobRow) -> JobRow:
        """Refreshes a reserved job's row from its node, which publishes starts with a delay."""
        if row.state != "reserved" or not self.is_up(row.node):
            return row
        try:
            path = f"/v1/cluster/jobs/{row.name}"
            head = await self._member.relay.request(row.node, "GET", path, within_s=PEER_TIMEOUT_S)
        except MaxwellError:
            return row
        found = msgspec.json.decode(head.body, type=JobRow)
        return found if found.id == row.id and found.pid else row

    async def route_to_owner(
        self, request: Request, answer: Callable[[Request], Awaitable[Response]]
    ) -> Response:
        """Forwards a request to a pinned process's node, or serves it locally with `answer`."""
        name: str = request.path_params["name"]
        own = None if REQUEST_GRANT.get() else await self.local_process(name)
        if REQUEST_GRANT.get() or (own is not None and own.outcome is None):
            return await answer(request)
        found = await self.elsewhere.find(name)
        if found is None or (own is not None and found.outcome is not None):
            return await answer(request)
        node = str(found.node)
        if request.method != "GET":
            return await self.forward(node, request)
        path = f"{request.url.path}?{request.url.query}"
        head, chunks = await self._member.relay.stream(node, path)
        last = b""
        if path.partition("?")[0].endswith("/wait"):
            last = encode(replace(found, state="dead", outcome="lost", reason=GONE))
        return ClosingStreamingResponse(self.while_up(node, chunks, last), head.kind, lambda: None)

    async def while_up(
        self, node: str, chunks: AsyncIterator[bytes], last: bytes = b""
    ) -> AsyncIterator[bytes]:
        """Yields a peer's response while the peer is up, or `last` if it sent nothing."""
        gone = asyncio.ensure_future(self._member.until(lambda: not self.is_up(node)))
        coming: asyncio.Future[bytes | None] | None = None
        try:
            while True:
                coming = asyncio.ensure_future(_next(chunks))
                await asyncio.wait([coming, gone], return_when=asyncio.FIRST_COMPLETED)
                chunk = coming.result() if coming.done() else None
                if chunk is None:
                    break
                last = b""  # The fallback is no longer needed.
                yield chunk
            if last:
                yield last
        finally:
            gone.cancel()
            if coming is not None:
                coming.cancel()

    async def remote_job(self, request: Request) -> JobRow | None:
        """Returns the requested job's row, or None if it started locally or is not a job."""
        row = await self.job(request)
        is_here = row is not None and row.node == self._member.name and row.pid
        return None if is_here else row

    async def forward(self, node: str, request: Request) -> Response:
        """Forwards a request to a peer."""
        body = await request.body()
        path = f"{request.url.path}?{request.url.query}"
        head = await self._member.relay.request(node, request.method, path, body)
        return Response(head.body, media_type=head.kind)

    def is_up(self, name: str) -> bool:
        """Returns whether a node is believed to be up; always true for this node."""
        node = self._member.core.nodes.get(name)
        return name == self._member.name or (node is not None and node.is_up)

    def is_lost(self, row: JobRow) -> bool:
        """Returns whether a job is reserved or running on a node that is down."""
        return row.state in ("reserved", "running") and not self.is_up(row.node)

    async def local_process(self, name: str) -> api.Process | None:
        """Looks up a local process by name."""
        with suppress(MaxwellError):
            return (
                await self._engine.request(messages.GetProcess(name), messages.ProcessList)
            ).processes[0]
        return None


async def _next(chunks: AsyncIterator[bytes]) -> bytes | None:
    return await anext(chunks, None)
