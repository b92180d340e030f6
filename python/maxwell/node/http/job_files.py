"""Serves operations on single paths in a job's sandbox, through the agent's `file` role."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.async_tasks import within
from maxwell.node.http.agent_tool import (
    AgentTool,
    checked_path,
    decode_records,
    path_parameter,
    tool_command,
)
from maxwell.node.http.exec_slots import CONTROLS, STREAMS, TRANSFERS
from maxwell.node.http.query import Query
from maxwell.node.http.responses import encode, json_response
from maxwell.node.http.routes import BYTES_TYPE, LINES_TYPE
from maxwell.node.http.validation import read_json_body
from maxwell.records.api.exec_models import HEARTBEAT_S
from maxwell.records.api.file_models import FileAction, FileEntry, FileEvent
from maxwell.records.api.models import Error

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.node.http.exec_slots import Pool
    from maxwell.node.http.job_access import JobAccess

_EVENT_BYTES_MAX: Final = 1 << 20
_NAMESPACE: Final = "user."


class _Actor(NamedTuple):
    user: str  # The operation runs as this user.
    owner: str  # Or else it runs as root, and this user owns what it creates.


class FileService:
    """The handlers of the routes below a job's `/files`."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access

    async def entries(self, request: Request) -> Response:
        """Describes a path, or lists the entries below it."""
        query, path, actor = _target(request, "files")
        depth = query.number("depth")
        words = ["list", path, str(depth)] if depth else ["stat", path]
        with ExitStack() as stack:
            tool = await self._start(request, CONTROLS, words, actor, stack)
            found = await tool.read_records(FileEntry)
        return tool.failure("look up a path in") if found is None else json_response(found)

    async def act(self, request: Request) -> Response:
        """Creates a directory, or moves or removes an entry."""
        body = await read_json_body(request, FileAction)
        actor = _Actor(body.user, body.owner)
        words = [body.action, _anchored(checked_path(body.path), actor)]
        if body.action == "move":
            words.append(_anchored(checked_path(body.destination, "destination"), actor))
        elif body.destination:
            raise ConfigError("destination: only `move` takes one", code="MX1006", hint="omit it")
        with ExitStack() as stack:
            tool = await self._start(request, CONTROLS, words, actor, stack)
            found = await tool.read_records(FileEntry)
        return tool.failure(f"{body.action} in") if found is None else json_response(found)

    async def read(self, request: Request) -> Response:
        """Streams a file. A failure after its first byte aborts the response."""
        _, path, actor = _target(request, "file_data")
        with ExitStack() as stack:
            tool = await self._start(request, TRANSFERS, ["read", path], actor, stack)
            if (first := await tool.read()) or tool.has_succeeded:
                return tool.respond(tool.stream(first), BYTES_TYPE)
            return tool.failure("read a file in")

    async def write(self, request: Request) -> Response:
        """Stores the request body as a file."""
        query, path, actor = _target(request, "put_file_data")
        words = ["write", path, _attributes(query), query.string("attribute_prefix") or ""]
        with ExitStack() as stack:
            tool = await self._start(request, TRANSFERS, words, actor, stack)
            found = await tool.read_records(FileEntry)
        return json_response(found[0]) if found else tool.failure("write a file in")

    async def watch(self, request: Request) -> Response:
        """Streams the changes in a directory, once it is being watched."""
        query, path, actor = _target(request, "file_events")
        words = ["watch", path, *filter(query.flag, ("recursive", "entries"))]
        with ExitStack() as stack:
            tool = await self._start(request, STREAMS, words, actor, stack)
            if first := await tool.read():
                return tool.respond(_event_lines(tool, first), LINES_TYPE)
            return tool.failure("watch a directory in")

    async def _start(
        self, request: Request, pool: Pool, words: list[str], actor: _Actor, stack: ExitStack
    ) -> AgentTool:
        if actor.user and actor.owner:
            raise ConfigError("owner: cannot be used with user", code="MX1009")
        owner = ("owner", actor.owner) if actor.owner else ()
        command = tool_command("file", *owner, *words, user=actor.user)
        connection = await self._access.enter(
            request, "file access", pool, command, stack, actor.user
        )
        return AgentTool(request, connection, stack)


def _target(request: Request, route: str) -> tuple[Query, str, _Actor]:
    query = Query(route, request.query_params)
    actor = _Actor(query.string("user") or "", query.string("owner") or "")
    return query, _anchored(path_parameter(request), actor), actor


def _anchored(path: str, actor: _Actor) -> str:
    """Keeps the agent from expanding `~` unless the request names a user."""
    return f"./{path}" if path.startswith("~") and not any(actor) else path


def _attributes(query: Query) -> str:
    try:
        attributes = msgspec.json.decode(query.string("attributes") or "{}", type=dict[str, str])
    except msgspec.DecodeError as error:
        reason = str(error)
    else:
        names = (name for name in attributes if not name.startswith(_NAMESPACE) or "\0" in name)
        if (name := next(names, None)) is None:
            return encode(attributes).decode()
        reason = f"invalid name {name[:64]!r}"
    hint = f'pass a JSON object such as {{"{_NAMESPACE}origin": "upload"}}'
    raise ConfigError(f"attributes: {reason}", code="MX1006", hint=hint)


async def _event_lines(tool: AgentTool, data: bytes) -> AsyncIterator[bytes]:
    rest = b""
    try:
        while data and len(rest) <= _EVENT_BYTES_MAX:
            lines, _, rest = (rest + data).rpartition(b"\n")
            if events := decode_records(lines, FileEvent):
                yield b"".join(encode(event) + b"\n" for event in events)
            await asyncio.sleep(0)  # A busy directory must not starve other requests.
            while (part := await within(HEARTBEAT_S, tool.read())) is None:
                yield b"{}\n"
            data = part
        failure = NodeError(f"the watch has ended: {tool.reason()}", code="MX2022")
    except MaxwellError as error:
        failure = error
    record = Error(code=failure.code, message=failure.message, hint=failure.hint)
    yield encode(FileEvent(error=record)) + b"\n"
