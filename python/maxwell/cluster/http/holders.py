"""Serves requests that authenticate with a grant.

These requests never reach the operator's handlers, which can send privileged requests to peers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.cluster.http.handlers import LocalHandlers
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.responses import json_response
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send


class HolderHandlers(LocalHandlers):
    """Serves a grant holder on the grant's home node, which runs all jobs paid by the grant."""

    def _may_supersede(self, name: str) -> bool:
        # Peers look up a cluster job's process by name for as long as its row exists.
        return super()._may_supersede(name) and name not in self._member.jobs

    async def processes(self, request: Request) -> Response:
        response = await super().processes(request)
        listed = msgspec.json.decode(response.body, type=list[api.Process])
        listed = [replace(process, node=self.name) for process in listed]
        return json_response(await self._lister.key_bills.with_totals(listed))

    async def process(self, request: Request) -> Response:
        return await self._moved_key_status(request) or await super().process(request)

    async def why(self, request: Request) -> Response:
        return await self._explain_moved_key(request) or await super().why(request)


def route_by_credential(*, holder_app: ASGIApp, operator_app: ASGIApp) -> ASGIApp:
    """Returns an application that passes requests with a grant to `holder_app`."""

    async def route(scope: Scope, receive: Receive, send: Send) -> None:
        await (holder_app if REQUEST_GRANT.get() else operator_app)(scope, receive, send)

    return route
