"""Serves E2B's process service: commands and terminals."""

from __future__ import annotations

import asyncio
import signal
from base64 import b64encode
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

from maxwell.node.e2b.bodies import decode_json, read_integer
from maxwell.node.e2b.connect_rpc import read_envelopes
from maxwell.node.e2b.errors import E2bError, invalid
from maxwell.node.e2b.guest_commands import INTERPRETER_TAG, guest_path, output_of, start_command
from maxwell.records.api.exec_models import ExecCommand, ExecInput, ExecRequest, ExecStatus

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from maxwell.node.e2b.connect_rpc import GuestRequest, StreamMethod, UnaryMethod
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.records.api.exec_models import ExecEvent

_INPUT_BYTES: Final = 1 << 20
"""The input of one request to the node API."""
_DEADLINE_SLACK_S: Final = 0.5
"""A client's timer starts first, so it disconnects shortly before its deadline passes here."""
_SIGNALS: Final = {"SIGNAL_SIGTERM": signal.SIGTERM, "SIGNAL_SIGKILL": signal.SIGKILL}
_kills: Final = set[asyncio.Task[None]]()
type _Cells = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]


class _Size(msgspec.Struct, frozen=True):
    cols: _Cells = 0
    rows: _Cells = 0

    @property
    def cells(self) -> tuple[int, int]:
        return self.rows or 24, self.cols or 80


class _Terminal(msgspec.Struct, frozen=True):
    size: _Size = _Size()


class _Config(msgspec.Struct, frozen=True):
    cmd: str
    args: list[str] = []
    envs: dict[str, str] = {}
    cwd: str | None = None


class _Start(msgspec.Struct, frozen=True):
    process: _Config
    pty: _Terminal | None = None
    tag: str = ""
    stdin: bool = True


class _Selector(msgspec.Struct, frozen=True):
    pid: Annotated[int, msgspec.Meta(ge=0, le=(1 << 31) - 1)] = 0
    tag: str = ""


class _Input(msgspec.Struct, frozen=True):
    stdin: bytes = b""
    pty: bytes = b""


class _Control(msgspec.Struct, frozen=True):
    """Any request about a running command."""

    process: _Selector = _Selector()
    input: _Input = _Input()
    pty: _Terminal | None = None
    signal: Literal["SIGNAL_SIGTERM", "SIGNAL_SIGKILL", 9, 15] | None = None


class _InputEvent(msgspec.Struct, frozen=True):
    start: _Control | None = None
    data: _Control | None = None


async def _start(call: GuestRequest) -> AsyncGenerator[object]:
    body = await call.message(_Start)
    request = ExecRequest(
        command=[body.process.cmd, *body.process.args],
        env=body.process.envs,
        cwd=guest_path(call.sandbox, body.process.cwd or ""),
        user=call.user,
        stdin=body.stdin or body.pty is not None,
        tty=body.pty is not None,
        size=(body.pty or _Terminal()).size.cells,
        detach=True,
        tag=body.tag,
    )
    timeout_ms = read_integer(call.request.headers.get("connect-timeout-ms"), "timeout")
    return _follow(call.sandbox, request, timeout_ms / 1_000)


async def _connect(call: GuestRequest) -> AsyncGenerator[object]:
    pid = await _pid_of(call.sandbox, (await call.message(_Control)).process)
    return _follow(call.sandbox, ExecRequest(attach=pid), 0)


async def _follow(
    sandbox: Sandbox, request: ExecRequest, timeout_s: float
) -> AsyncGenerator[object]:
    """Yields a command's events, and kills it if its client is still there at `timeout_s`.

    A client that leaves earlier leaves the command running. Output that precedes the process ID is
    the agent's `complaint` that it could not start the command.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s if timeout_s else None
    pid, has_terminal, complaint = 0, False, b""
    with closing(await start_command(sandbox, request)) as events:
        try:
            while True:
                async with asyncio.timeout_at(deadline_s):
                    event = await events.next()
                if event.exit_code is not None:
                    break
                if event.pid:
                    pid, has_terminal = event.pid, event.tty
                if pid:
                    yield {"event": _event(event, has_terminal=has_terminal)}
                else:
                    complaint = (complaint + output_of(event))[:4_096]
            deadline_s = None
        except TimeoutError:
            raise E2bError(HTTPStatus.GATEWAY_TIMEOUT, "the command timed out") from None
        finally:
            slack_s = min(_DEADLINE_SLACK_S, timeout_s / 4)
            if pid and deadline_s is not None and loop.time() >= deadline_s - slack_s:
                _kills.add(task := asyncio.create_task(_kill(sandbox, pid)))
                task.add_done_callback(_kills.discard)
    if not pid:
        raise invalid(complaint.decode(errors="replace").strip().removeprefix("maxwell: "))
    status = f"exit status {event.exit_code}"
    end = {"exitCode": event.exit_code, "exited": True, "status": status}
    yield {"event": {"end": end | ({"error": status} if event.exit_code else {})}}


def _event(event: ExecEvent, *, has_terminal: bool) -> dict[str, object]:
    if event.pid:
        return {"start": {"pid": event.pid}}
    if data := event.stdout or event.stderr:
        return {"data": {"pty" if has_terminal else "stdout" if event.stdout else "stderr": data}}
    return {"keepalive": {}}


async def _commands(sandbox: Sandbox) -> list[ExecCommand]:
    return await sandbox.node.ask(list[ExecCommand], "GET", f"{sandbox.path}/exec")


async def _pid_of(sandbox: Sandbox, selector: _Selector) -> int:
    if selector.pid:
        return selector.pid
    for command in await _commands(sandbox) if selector.tag else ():
        if command.tag == selector.tag:
            return command.pid
    raise E2bError(HTTPStatus.NOT_FOUND, f"no process has the tag {selector.tag[:80]!r}")


async def _deliver(sandbox: Sandbox, pid: int, body: ExecInput) -> None:
    await sandbox.node.ask(ExecStatus, "POST", f"{sandbox.path}/exec/{pid}", body)


async def _kill(sandbox: Sandbox, pid: int) -> None:
    with suppress(E2bError):  # The command or the sandbox has ended.
        await _deliver(sandbox, pid, ExecInput(signal=signal.SIGKILL))


async def _write(sandbox: Sandbox, pid: int, given: _Input) -> None:
    data = given.stdin or given.pty
    for start in range(0, len(data) or 1, _INPUT_BYTES):
        text = b64encode(data[start : start + _INPUT_BYTES]).decode()
        await _deliver(sandbox, pid, ExecInput(input=text))


async def _list(call: GuestRequest) -> object:
    def describe(command: ExecCommand) -> object:
        program, *arguments = command.command or [""]
        config = {"cmd": program, "args": arguments, "envs": command.env}
        is_default = command.cwd == guest_path(call.sandbox, "")
        config |= {} if is_default else {"cwd": command.cwd.removeprefix("~/")}
        return {"pid": command.pid, "config": config} | (
            {"tag": command.tag} if command.tag else {}
        )

    commands = await _commands(call.sandbox)
    return {"processes": [describe(one) for one in commands if one.tag != INTERPRETER_TAG]}


async def _control(call: GuestRequest) -> tuple[int, _Control]:
    body = await call.message(_Control)
    return await _pid_of(call.sandbox, body.process), body


async def _send_input(call: GuestRequest) -> object:
    pid, body = await _control(call)
    await _write(call.sandbox, pid, body.input)
    return {}


async def _close_stdin(call: GuestRequest) -> object:
    pid, _ = await _control(call)
    await _deliver(call.sandbox, pid, ExecInput(close_stdin=True))
    return {}


async def _send_signal(call: GuestRequest) -> object:
    pid, body = await _control(call)
    if body.signal is None:
        raise invalid("signal: expected SIGNAL_SIGTERM or SIGNAL_SIGKILL")
    number = body.signal if isinstance(body.signal, int) else _SIGNALS[body.signal]
    await _deliver(call.sandbox, pid, ExecInput(signal=number))
    return {}


async def _resize(call: GuestRequest) -> object:
    pid, body = await _control(call)
    await _deliver(call.sandbox, pid, ExecInput(size=body.pty and body.pty.size.cells))
    return {}


async def _stream_input(call: GuestRequest) -> AsyncGenerator[object]:
    pid = 0
    async for data in read_envelopes(call.request.stream()):
        event = decode_json(data, _InputEvent)
        if event.start is not None:
            pid = await _pid_of(call.sandbox, event.start.process)
            await _deliver(call.sandbox, pid, ExecInput())
        elif event.data is not None and not pid:
            raise invalid("input arrived before the event that selects a process")
        elif event.data is not None:
            await _write(call.sandbox, pid, event.data.input)

    async def response() -> AsyncGenerator[object]:
        yield {}

    return response()


METHODS: Final[dict[str, UnaryMethod]] = {
    "List": _list,
    "SendInput": _send_input,
    "CloseStdin": _close_stdin,
    "SendSignal": _send_signal,
    "Update": _resize,
}
STREAMS: Final[dict[str, StreamMethod]] = {
    "Start": _start,
    "Connect": _connect,
    "StreamInput": _stream_input,
}
