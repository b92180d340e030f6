"""Locates the node that runs a process and forwards client requests to it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from starlette.responses import Response

from maxwell.cluster.core.outdated_peers import check_not_outdated
from maxwell.cluster.core.row_versions import decode_bare_job
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S, PeerProcesses
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.http.responses import ClosingStreamingResponse, encode
from maxwell.node.http.validation import read_json_body
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.requests import Request

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api import models as api


def with_node_down(process: api.Process) -> api.Process:
    """Returns the status given to waiting clients when a node is down. The job may still resume."""
    reason = "the node is unreachable"
    return replace(process, state="dead", outcome="lost", cause="node_lost", reason=reason)


class JobLocator:
    """Resolves process names to the nodes that run them."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self.peers: Final = PeerProcesses(member)

    async def job(self, request: Request) -> JobRow | None:
        """Returns the requested job's state, or None if the name is not a cluster job."""
        name: str = request.path_params["name"]
        member = self._member
        if member.pinned.is_live(name) and name not in member.reconciler.attempts:
            return None  # A local pinned process with this name takes precedence.
        row = await member.rows.find_job(name)
        if row is None:
            return None
        if row.state == "ended" and (
            row.superseded_on or await member.pinned.is_used_by_peer(name)
        ):
            return None  # A pinned process has reused the name.
        if row.node == member.name:
            return member.reconciler.with_local_state(row)
        return await self._refresh_reserved(row)

    async def _refresh_reserved(self, row: JobRow) -> JobRow:
        """Asks the assigned node whether a job has started, and returns the latest row.

        The cached row may be stale, because nodes publish starts with a delay.
        """
        if row.state != "reserved" or not self.is_up(row.node):
            return row
        try:
            path = f"/v1/cluster/jobs/{row.name}"
            response = await self._member.relay.request(
                row.node, "GET", path, timeout_s=PEER_TIMEOUT_S
            )
        except MaxwellError:
            return row
        found = decode_bare_job(response.body)
        return found if found.id == row.id and found.pid else row

    async def peer_process(self, name: str) -> api.Process | None:
        """Returns the peer's process that a name refers to; None if it is local or unknown."""
        local = await self.local_process(name)
        if local is not None and local.outcome is None:
            return None
        found = await self.peers.find(name)
        if found is None or local is None:
            return found
        local_rank = self.peers.rank(replace(local, node=self._member.name))
        return found if self.peers.rank(found) > local_rank else None

    async def route_to_owner(
        self,
        request: Request,
        local_handler: Callable[[Request], Awaitable[Response]],
        body_type: type[object] | None = None,
    ) -> Response:
        """Forwards a request to the peer that has the process, or calls `local_handler`.

        A body of `body_type` is decoded first, which abridges text that might not fit in a message.
        """
        found = await self.peer_process(request.path_params["name"])
        if found is None:
            return await local_handler(request)
        node = str(found.node)
        if request.method != "GET":
            body = None if body_type is None else encode(await read_json_body(request, body_type))
            return await self.forward(node, request, body)
        path = f"{request.url.path}?{request.url.query}"
        response, chunks = await self._member.relay.stream(node, path)
        fallback = b""
        if path.partition("?")[0].endswith("/wait"):
            fallback = encode(with_node_down(found))
        return ClosingStreamingResponse(
            self.stream_while_up(node, chunks, fallback), response.kind, lambda: None
        )

    async def stream_while_up(
        self, node: str, chunks: AsyncIterator[bytes], fallback: bytes = b""
    ) -> AsyncIterator[bytes]:
        """Yields a peer's response, or `fallback` if the peer fails before any has arrived.

        Raises:
            NodeError: MX2031 if the peer fails at another time.
        """
        node_down = asyncio.ensure_future(
            self._member.rows.wait_until(lambda: not self.is_up(node))
        )
        next_chunk: asyncio.Future[bytes | None] | None = None
        try:
            while True:
                next_chunk = asyncio.ensure_future(anext(chunks, None))
                await asyncio.wait([next_chunk, node_down], return_when=asyncio.FIRST_COMPLETED)
                if not next_chunk.done():
                    raise NodeError(f"node {node} is not responding", code="MX2031")
                if (chunk := next_chunk.result()) is None:
                    break
                fallback = b""  # The fallback is no longer needed.
                yield chunk
        except NodeError:
            if not fallback:
                raise
        finally:
            node_down.cancel()
            if next_chunk is not None:
                next_chunk.cancel()
        if fallback:
            yield fallback

    async def remote_job(self, request: Request) -> JobRow | None:
        """Returns the requested job's row if the job is on another node or has not started.

        Returns None if the job has started on this node or the name is not a cluster job.
        """
        row = await self.job(request)
        is_local = row is not None and row.node == self._member.name and row.pid
        return None if is_local else row

    async def forward(self, node: str, request: Request, body: bytes | None = None) -> Response:
        """Forwards a request to a peer. Pass `body` if the request's has already been read."""
        if request.method != "GET":
            check_not_outdated(self._member.reconciler.membership.ring, node)
        body = await request.body() if body is None else body
        path = f"{request.url.path}?{request.url.query}"
        response = await self._member.relay.request(node, request.method, path, body)
        return Response(response.body, media_type=response.kind)

    def is_up(self, name: str) -> bool:
        """Returns whether a node is believed to be up; always true for this node."""
        node = self._member.reconciler.nodes.get(name)
        return name == self._member.name or (node is not None and node.is_up)

    def is_lost(self, row: JobRow) -> bool:
        """Returns whether a job is reserved or running on a node that is down."""
        return row.is_claimed and not self.is_up(row.node)

    async def local_process(self, name: str) -> api.Process | None:
        with suppress(MaxwellError):
            lookup = messages.GetProcess(name, suggests=False)
            return (await self._engine.request(lookup, messages.ProcessList)).processes[0]
        return None
