"""Routes the operator's requests that enter, pause or resume a job to the node that runs it.

A request is proxied once and has no time limit. A grant's requests need no routing here, because
its jobs run on its home node.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from starlette.routing import Route

from maxwell.cluster.core.job_status import process_of
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.http.kill import exited_error
from maxwell.cluster.http.row_updates import update_row
from maxwell.errors import NodeError
from maxwell.node.http.job_access import START_TIMEOUT_S, not_ready_error
from maxwell.node.http.responses import json_response
from maxwell.node.http.routes import RUNNING_JOB_ROUTES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request
    from starlette.types import ASGIApp

    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.http.proxy import ProxyClient
    from maxwell.cluster.member import Member
    from maxwell.node.http.handlers import Handlers

_START_POLL_S: Final = 0.2
"""Nodes publish starts with a delay, so the assigned node is asked at this interval."""


class RunningJobRouter:
    """Serves `RUNNING_JOB_ROUTES` for the whole cluster.

    Attributes:
        routes: serve clients.
        proxied_routes: serve peers, with the same handlers, so that a command's input may arrive
            through any node.
    """

    def __init__(
        self, member: Member, handlers: Handlers, locator: JobLocator, proxy: ProxyClient
    ) -> None:
        self._member, self._locator, self._proxy = member, locator, proxy
        served = [(route, getattr(handlers, route.name)) for route in RUNNING_JOB_ROUTES]
        self.routes: Final = [
            Route(route.path, partial(self._route, route.name, handler), methods=[route.method])
            for route, handler in served
        ]
        self.proxied_routes: Final = [
            Route(route.path, handler, methods=[route.method]) for route, handler in served
        ]

    async def _route(
        self, action: str, local_handler: Callable[[Request], Awaitable[ASGIApp]], request: Request
    ) -> ASGIApp:
        node = await self._locate(request, action)
        if isinstance(node, JobRow):
            return json_response(process_of(node, self._member.clock))
        if node == self._member.name:
            return await local_handler(request)
        down = NodeError(
            f"node {node}, which runs {request.path_params['name']!r}, is not responding",
            code="MX2031",
            hint="check its status with `maxwell node ls`",
        )
        if not self._locator.is_up(node):
            raise down
        down.hint = f"the request may have taken effect; {down.hint}"
        return self._proxy.to(node, grant=None, unreachable=down)

    async def _locate(self, request: Request, action: str) -> str | JobRow:
        """Returns the job's node once it has one, or this node if the name is unknown.

        A job that waits for a node is paused or resumed in its row, which is returned instead.
        """
        name: str = request.path_params["name"]
        deadline_s = self._member.clock.monotonic_s() + START_TIMEOUT_S
        while (row := await self._locator.job(request)) is not None:
            if row.state == "ended":
                raise exited_error(name)
            if row.state == "running" or self._locator.is_lost(row):
                return row.node
            if action in {"pause", "resume"} and (
                stored := await self._store_pause(name, is_paused=action == "pause")
            ):
                return stored
            if self._member.clock.monotonic_s() >= deadline_s:
                raise not_ready_error(name)
            await asyncio.sleep(_START_POLL_S)
        pinned = await self._locator.peer_process(name)
        return self._member.name if pinned is None else str(pinned.node)

    async def _store_pause(self, name: str, *, is_paused: bool) -> JobRow | None:
        """Returns a waiting job's updated row, or None if the caller has to try again."""
        member = self._member
        if (row := member.jobs.get(name)) is None or row.state != "waiting":
            return None

        def change(now: JobRow) -> JobRow:
            return replace(now, is_paused=is_paused) if now.state == "waiting" else now

        failure = f"{name!r} was not {'paused' if is_paused else 'resumed'}"
        stored = await update_row(member, name, row.id, change, failure=failure)
        return stored if stored is not None and stored.state == "waiting" else None
