"""Runs commands in a sandbox through the node API's exec route."""

from __future__ import annotations

from base64 import b64decode
from contextlib import closing
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.node.e2b.errors import from_node
from maxwell.node.e2b.node_calls import JsonLines
from maxwell.records.api.exec_models import ExecEvent, ExecRequest

if TYPE_CHECKING:
    from maxwell.node.e2b.sandbox import Sandbox

AGENT: Final = "/proc/self/exe"
"""The VM agent, as a command that it starts sees it."""
INTERPRETER_TAG: Final = "maxwell-interpreter"
"""Marks the server of `run_code`, which is not listed among a client's commands."""
_OUTPUT_BYTES_MAX: Final = 64 << 10


class Outcome(NamedTuple):
    """The result of a short command."""

    exit_code: int
    output: str
    """The end of both of its streams."""


class CommandEvents:
    """The events of one command, with base64 output. The creator must call `close`."""

    def __init__(self, lines: JsonLines[ExecEvent]) -> None:
        self._lines = lines
        self.close: Final = lines.close

    async def next(self) -> ExecEvent:
        """Returns the next event; raises `E2bError` instead of returning an error."""
        event = await self._lines.next()
        if event.error is None:
            return event
        statuses = {"MX1": HTTPStatus.BAD_REQUEST, "MX2002": HTTPStatus.NOT_FOUND}
        matching = (
            status for code, status in statuses.items() if event.error.code.startswith(code)
        )
        raise from_node(event.error, next(matching, HTTPStatus.BAD_GATEWAY))


async def start_command(sandbox: Sandbox, request: ExecRequest) -> CommandEvents:
    """Starts or attaches to a command; raises `E2bError`."""
    body = replace(request, encoding="base64")
    response = await sandbox.node.open("POST", f"{sandbox.path}/exec", body)
    return CommandEvents(JsonLines(response, ExecEvent))


async def run_command(sandbox: Sandbox, request: ExecRequest) -> Outcome:
    """Runs a command to its end; raises `E2bError` if it has no exit code."""
    output = b""
    with closing(await start_command(sandbox, request)) as events:
        while (event := await events.next()).exit_code is None:
            output = (output + output_of(event))[-_OUTPUT_BYTES_MAX:]
    return Outcome(event.exit_code, output.decode(errors="replace").strip())


def output_of(event: ExecEvent) -> bytes:
    return b64decode(event.stdout or event.stderr)


def guest_path(sandbox: Sandbox, path: str) -> str:
    """Makes a relative path start at the template's directory, or else at the user's home."""
    if path.startswith(("/", "~/")) or path == "~":
        return path
    base = sandbox.record.workdir or "~"
    return f"{base.rstrip('/')}/{path}" if path else base
