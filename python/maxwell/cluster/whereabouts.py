"""Locates the node that runs a process and forwards client requests to it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from maxwell.cluster.elsewhere import LOOK_S, Elsewhere
from maxwell.cluster.rows import JobRow
from maxwell.errors import MaxwellError
from maxwell.serve import verbs
from maxwell.serve.http.answers import Stream, encode
from maxwell.serve.http.holders import SHOWN

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.requests import Request

    from maxwell.cluster.member import Member
    from maxwell.serve import api
    from maxwell.serve.http.engine import Engine


GONE: Final = "its node is gone"
"""The reason given to waiting clients when a node is down. The process may still resume."""


class Whereabouts:
    """Resolves process names to the nodes that run them."""

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._engine = engine
        self.elsewhere: Final = Elsewhere(member)

    async def job(self, request: Request) -> JobRow | None:
        """Returns the requested job's row, or None if the name is not a cluster job."""
        name: str = request.path_params["name"]
        row = None if SHOWN.get() else self._member.jobs.get(name)
        if row is not None and row.state == "ended" and await self.elsewhere.has_living(name):
            return None  # A pinned process has reused the name.
        if row is None or row.node == self._member.name:
            return None if row is None else self._member.core.begun(row)
        if self._member.bound.is_living(name) and name not in self._member.core.guests:
            return None  # A local pinned process with this name takes precedence.
        return await self._begun(row)

    async def _begun(self, row: JobRow) -> JobRow:
        """Refreshes a reserved job's row from its node, which publishes starts with a delay."""
        if row.state != "reserved" or not self.is_up(row.node):
            return row
        try:
            path = f"/v1/cluster/jobs/{row.name}"
            head = await self._member.relay.ask(row.node, "GET", path, within_s=LOOK_S)
        except MaxwellError:
            return row
        found = msgspec.json.decode(head.body, type=JobRow)
        return found if found.id == row.id and found.pid else row

    async def at_its_node(
        self, request: Request, answer: Callable[[Request], Awaitable[Response]]
    ) -> Response:
        """Forwards a request to a pinned process's node, or serves it locally with `answer`."""
        name: str = request.path_params["name"]
        own = None if SHOWN.get() else await self.own(name)
        if SHOWN.get() or (own is not None and own.outcome is None):
            return await answer(request)
        found = await self.elsewhere.find(name)
        if found is None or (own is not None and found.outcome is not None):
            return await answer(request)
        node = str(found.node)
        if request.method != "GET":
            return await self.ask(node, request)
        path = f"{request.url.path}?{request.url.query}"
        head, pieces = await self._member.relay.stream(node, path)
        last = b""
        if path.partition("?")[0].endswith("/wait"):
            last = encode(replace(found, state="dead", outcome="lost", reason=GONE))
        return Stream(self.while_up(node, pieces, last), head.kind, lambda: None)

    async def while_up(
        self, node: str, pieces: AsyncIterator[bytes], last: bytes = b""
    ) -> AsyncIterator[bytes]:
        """Yields a peer's response while the peer is up, or `last` if it sent nothing."""
        gone = asyncio.ensure_future(self._member.until(lambda: not self.is_up(node)))
        coming: asyncio.Future[bytes | None] | None = None
        try:
            while True:
                coming = asyncio.ensure_future(_next(pieces))
                await asyncio.wait([coming, gone], return_when=asyncio.FIRST_COMPLETED)
                piece = coming.result() if coming.done() else None
                if piece is None:
                    break
                last = b""  # The fallback is no longer needed.
                yield piece
            if last:
                yield last
        finally:
            gone.cancel()
            if coming is not None:
                coming.cancel()

    async def away(self, request: Request) -> JobRow | None:
        """Returns the requested job's row, or None if it started locally or is not a job."""
        row = await self.job(request)
        is_here = row is not None and row.node == self._member.name and row.pid
        return None if is_here else row

    async def ask(self, node: str, request: Request) -> Response:
        """Forwards a request to a peer."""
        body = await request.body()
        path = f"{request.url.path}?{request.url.query}"
        head = await self._member.relay.ask(node, request.method, path, body)
        return Response(head.body, media_type=head.kind)

    def is_up(self, name: str) -> bool:
        """Returns whether a node is believed to be up; always true for this node."""
        node = self._member.core.nodes.get(name)
        return name == self._member.name or (node is not None and node.is_up)

    def is_lost(self, row: JobRow) -> bool:
        """Returns whether a job is reserved or running on a node that is down."""
        return row.state in ("reserved", "running") and not self.is_up(row.node)

    async def own(self, name: str) -> api.Process | None:
        """Looks up a local process by name."""
        with suppress(MaxwellError):
            return (await self._engine.ask(verbs.Find(name), verbs.Processes)).processes[0]
        return None


async def _next(pieces: AsyncIterator[bytes]) -> bytes | None:
    return await anext(pieces, None)
