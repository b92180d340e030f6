"""Joins a request with a TCP port on a job's loopback, through the agent's `port` role."""

from __future__ import annotations

import re
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.node.http.agent_tool import AgentTool, tool_command
from maxwell.node.http.exec_slots import STREAMS
from maxwell.node.http.routes import BYTES_TYPE

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.node.http.job_access import JobAccess

_PORT_MAX: Final = 65_535


async def connect_port(access: JobAccess, request: Request) -> Response:
    """Responds once connected, and then copies in both directions until the server closes."""
    port: str = request.path_params["port"]
    if not re.fullmatch(r"[0-9]{1,5}", port) or not 0 < int(port) <= _PORT_MAX:
        raise ConfigError(
            f"invalid port {port[:40]!r}", code="MX1006", hint=f"use 1 to {_PORT_MAX:,}"
        )
    with ExitStack() as stack:
        command = tool_command("port", port)
        connection = await access.enter(request, "port access", STREAMS, command, stack)
        tool = AgentTool(request, connection, stack)
        if first := await tool.read():  # Its first byte only announces the connection.
            return tool.respond(tool.stream(first[1:]), BYTES_TYPE)
        return tool.failure(f"connect to port {port} of")
