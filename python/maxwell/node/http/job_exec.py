"""Runs commands inside jobs for HTTP clients, and streams their output as events.

Each open stream is an `ExecSession`, whose random ID later requests use to send input. A *detached*
command outlives its stream, so requests can also reach it by its process ID, or `attach` to it.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from base64 import b64decode, b64encode
from codecs import getincrementaldecoder
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.http.agent_tool import AgentTool, tool_command
from maxwell.node.http.exec_connection import ExecConnection, encode_command, encode_selection
from maxwell.node.http.exec_slots import CONTROLS, STREAMS, TRANSFERS
from maxwell.node.http.responses import ClosingStreamingResponse, encode, json_response
from maxwell.node.http.routes import LINES_TYPE
from maxwell.node.http.validation import read_json_body
from maxwell.records.api.exec_models import (
    EXIT_TIMEOUT,
    HEARTBEAT_S,
    PID_MAX,
    ExecCommand,
    ExecEvent,
    ExecInput,
    ExecRequest,
    ExecStatus,
)
from maxwell.records.api.models import Error
from maxwell.runtimes.vm.protocol import STDERR, STDOUT
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.node.http.job_access import JobAccess

DETACHED_INPUT_BYTES_MAX: Final = 64 << 10
"""The agent takes this much at once, so it arrives even if the client leaves at the start."""


class ExecService:
    """The handlers of the exec routes."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access
        self._sessions: dict[tuple[int, str], ExecSession] = {}

    async def start(self, request: Request) -> Response:
        """Starts a command and streams its events. A disconnect ends it, unless it is detached."""
        name = request.path_params["name"]
        with ExitStack() as stack:
            await self._access.reserve(name, "exec", STREAMS, stack)
            body = await read_json_body(request, ExecRequest)
            first_input = _decode_input(body.input, body.encoding)
            command = _first_frames(body, first_input)
            job = await self._access.connect(name, "exec")
            stack.callback(job.writer.close)
            if await request.is_disconnected():
                raise NodeError("the client disconnected while the job was starting")
            connection = ExecConnection(job.reader, job.writer, command, name, body.user)
            session = ExecSession(connection, body, first_input)
            stack.callback(session.close)
            key = job.process.pid, session.id
            self._sessions[key] = session
            stack.callback(self._sessions.pop, key)
            lines = (encode(event) + b"\n" async for event in session.events())
            return ClosingStreamingResponse(lines, LINES_TYPE, stack.pop_all().close)

    async def input(self, request: Request) -> Response:
        """Passes input, a size or a signal to a command of the named job."""
        name, exec_id = request.path_params["name"], request.path_params["id"]
        # Late input is common, and aiohttp leaks a connection that is answered in mid-request.
        body = await read_json_body(request, ExecInput)
        if re.fullmatch(r"[0-9]{1,10}", exec_id) and int(exec_id) <= PID_MAX:
            return json_response(await self._deliver(request, int(exec_id), body))
        process = await self._access.authorize(name, "exec")
        session = self._sessions.get((process.pid, exec_id))
        if session is None:
            raise NodeError(
                f"no command with the ID {exec_id[:40]!r} is running in {name!r}",
                code="MX2002",
                hint="an ID is valid only while the command's event stream is open",
            )
        return json_response(await session.apply(body))

    async def commands(self, request: Request) -> Response:
        """Lists the detached commands that are running."""
        with ExitStack() as stack:
            frames = tool_command("commands")
            connection = await self._access.enter(request, "exec", CONTROLS, frames, stack)
            tool = AgentTool(request, connection, stack)
            found = await tool.read_records(ExecCommand)
        return tool.failure("list the commands of") if found is None else json_response(found)

    async def _deliver(self, request: Request, pid: int, body: ExecInput) -> ExecStatus:
        """Applies a request to a detached command, through a connection of its own."""
        data, frames = _decode_input(body.input, "base64"), encode_selection(pid, "send")
        pool = TRANSFERS if data or body.close_stdin else CONTROLS  # Input may have to wait.
        with ExitStack() as stack:
            connection = await self._access.enter(request, "exec", pool, frames, stack)
            disconnect = asyncio.ensure_future(request.receive())
            disconnect.add_done_callback(lambda _: connection.close())
            stack.callback(disconnect.cancel)
            _apply_controls(connection, body)
            await connection.write(data)
            if body.close_stdin:
                connection.close_stdin()
            connection.end_delivery()
            await connection.read()
            return ExecStatus(is_stdin_open=connection.exit_code == 0)


class ExecSession:
    """Translates between one command's connection and the API's requests and events."""

    def __init__(self, connection: ExecConnection, body: ExecRequest, first_input: bytes) -> None:
        self.id: Final = secrets.token_hex(16)
        self._connection = connection
        self._encoding = body.encoding
        self._decoders = {s: getincrementaldecoder("utf-8")("replace") for s in (STDOUT, STDERR)}
        self._has_timed_out = False
        self._is_writing = False
        # The input is closed after `first_input`, unless the client will send more (`stdin`) or
        # only attaches. As in docker, a terminal without input does not receive Ctrl-D.
        closes = not body.stdin and (not body.tty or (bool(first_input) and not body.detach))
        closes &= body.attach is None
        self._first_write = asyncio.create_task(self._write(first_input, closes=closes))
        self._timer: asyncio.TimerHandle | None = None
        if body.timeout_ms is not None and not body.detach:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(body.timeout_ms / 1_000, self._time_out)

    def close(self) -> None:
        self._connection.close()
        if self._timer is not None:
            self._timer.cancel()

    async def events(self) -> AsyncIterator[ExecEvent]:
        """Yields the IDs, then output and heartbeats, and last the exit status or an error."""
        yield ExecEvent(id=self.id)
        connection = self._connection
        while not await self._has_started():
            yield ExecEvent()
        if connection.pid is not None:
            yield ExecEvent(pid=connection.pid, tty=connection.is_terminal)
        try:
            while (event := await self._next_output()) is not None:
                yield event
                await asyncio.sleep(0)  # A fast writer must not starve other requests.
            last = ExecEvent(exit_code=connection.exit_code)
        except MaxwellError as error:
            last = ExecEvent(error=Error(code=error.code, message=error.message, hint=error.hint))
        if connection.has_timed_out or (self._has_timed_out and last.error is not None):
            last = ExecEvent(exit_code=EXIT_TIMEOUT, timed_out=True)
        for stream, decoder in self._decoders.items():
            if rest := decoder.decode(b"", final=True):
                yield _output_event(stream, rest)
        yield last

    async def apply(self, body: ExecInput) -> ExecStatus:
        """Applies a request. Only one may wait with input, which bounds memory and keeps order."""
        data = _decode_input(body.input, self._encoding)
        has_input = bool(data) or body.close_stdin
        if has_input and self._is_writing:
            raise NodeError(
                "the command has not read the previous input yet",
                code="MX2005",
                hint="wait for the response to one request before sending more input",
            )
        _apply_controls(self._connection, body)
        if has_input:
            self._is_writing = True
            try:
                await result_of(self._first_write)
                await self._write(data, closes=body.close_stdin)
            finally:
                self._is_writing = False
        return ExecStatus(is_stdin_open=self._connection.is_stdin_open)

    async def _write(self, data: bytes, *, closes: bool) -> None:
        await self._connection.write(data)
        if closes:
            self._connection.close_stdin()

    async def _has_started(self) -> bool:
        try:
            async with asyncio.timeout(HEARTBEAT_S):
                await self._connection.wait_for_start()
        except TimeoutError:
            return False
        return True

    async def _next_output(self) -> ExecEvent | None:
        try:
            async with asyncio.timeout(HEARTBEAT_S):
                output = await self._connection.read()
        except TimeoutError:
            return ExecEvent()
        if output is None:
            return None
        stream, data = output
        if self._encoding == "base64":
            return _output_event(stream, b64encode(data).decode())
        return _output_event(stream, self._decoders[stream].decode(data))

    def _time_out(self) -> None:
        self._has_timed_out = True
        self._connection.close()


def _first_frames(body: ExecRequest, first_input: bytes) -> bytes:
    if body.attach is not None:
        if body.command or body.env or body.cwd or body.user or body.tag or body.timeout_ms:
            raise ConfigError(
                "attach: cannot be combined with command, env, cwd, user, tag or timeout_ms",
                code="MX1006",
                hint="the running command keeps its settings",
            )
        return encode_selection(body.attach, "follow")
    if body.detach and len(first_input) > DETACHED_INPUT_BYTES_MAX:
        raise ConfigError(
            f"input: exceeds {DETACHED_INPUT_BYTES_MAX >> 10} KiB for a detached command",
            code="MX1006",
            hint="set `stdin`, and send the input in further requests",
        )
    return encode_command(body)


def _apply_controls(connection: ExecConnection, body: ExecInput) -> None:
    if body.size is not None:
        connection.resize(*body.size)
    if body.signal is not None:
        connection.signal(body.signal)


def _output_event(stream: int, text: str) -> ExecEvent:
    return ExecEvent(stdout=text) if stream == STDOUT else ExecEvent(stderr=text)


def _decode_input(text: str, encoding: str) -> bytes:
    try:
        return b64decode(text, validate=True) if encoding == "base64" else text.encode()
    except ValueError as error:
        raise ConfigError(
            f"input: invalid {encoding}: {error}",
            code="MX1004",
            hint="use the `encoding` that the command was started with, without line breaks",
        ) from None
