"""Relays tar archives between a client and the agent's `archive` role in a job's sandbox.

The node neither parses nor stores them.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from maxwell.node.http.agent_tool import FAILURES, AgentTool, path_parameter, tool_command
from maxwell.node.http.exec_slots import TRANSFERS
from maxwell.node.http.query import Query
from maxwell.records.api.models import TAR_TYPE

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.node.http.job_access import JobAccess

_MISSING: Final = "relative paths start at the job's working directory; ~ and wildcards are literal"
_FAILURES: Final = {**FAILURES, 2: (404, "MX1101", _MISSING), 5: FAILURES[3], 6: FAILURES[1]}


class ArchiveService:
    """Serves `GET` and `PUT` of a job's `/archive`."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access

    async def download(self, request: Request) -> Response:
        """Streams an archive. A failure after its first byte aborts the response."""
        with ExitStack() as stack:
            tool = await self._start(request, "archive", "get", stack)
            if first := await tool.read():
                return tool.respond(tool.stream(first), TAR_TYPE)
            return tool.failure("copy from", _FAILURES)

    async def upload(self, request: Request) -> Response:
        """Extracts the request body, and responds as soon as that succeeds or fails."""
        with ExitStack() as stack:
            tool = await self._start(request, "put_archive", "put", stack)
            await tool.read()
        if tool.has_succeeded:
            return Response(status_code=204)
        return tool.failure("copy to", _FAILURES)

    async def _start(self, request: Request, route: str, verb: str, stack: ExitStack) -> AgentTool:
        query = Query(route, request.query_params)
        modes = [f"{verb}-{flag}" for flag in ("file", "follow", "rename") if query.flag(flag)]
        mode, user = modes[0] if modes else verb, query.string("user") or ""
        command = tool_command("archive", mode, path_parameter(request), user=user)
        connection = await self._access.enter(request, "cp", TRANSFERS, command, stack, user)
        return AgentTool(request, connection, stack)
