"""Runs one of the agent's tools in a job's sandbox, and relays its standard streams."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl

import msgspec

from maxwell.errors import ConfigError, NodeError
from maxwell.node.http.exec_connection import encode_command
from maxwell.node.http.responses import ClosingStreamingResponse, error_response
from maxwell.records.api.exec_models import ExecRequest
from maxwell.runtimes.vm.protocol import STDOUT
from maxwell.util.file_trees.archive.directory_walk import PATH_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping
    from contextlib import ExitStack

    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.types import Receive

    from maxwell.node.http.exec_connection import ExecConnection


RESULT_BYTES_MAX: Final = 64 << 20
"""The size of a listing."""
_MESSAGE_BYTES_MAX: Final = 2 * PATH_BYTES_MAX
FAILURES: Final[Mapping[int | None, tuple[int, str, str | None]]] = {
    1: (400, "MX2022", None),
    2: (404, "MX1101", "relative paths start at the job's working directory"),
    3: (400, "MX1101", None),
    4: (507, "MX2022", "delete files in the job, or give a VM a larger --disk-max"),
    5: (403, "MX1101", None),
    6: (409, "MX1101", None),
    7: (502, "MX2005", "start a server on that port in the job"),
}
"""The HTTP status, error code and hint for each exit status in `crates/agent/src/main.rs`."""


def tool_command(*arguments: str, user: str = "") -> bytes:
    """Returns the frames that start a tool. Only `archive` exists in every release's agent."""
    request = ExecRequest(command=["/proc/self/exe", *arguments], user=user)
    return encode_command(request, needs_new_agent=arguments[0] != "archive")


class AgentTool:
    """One run of a tool for a request. It gets the request body, and ends with a disconnect."""

    def __init__(self, request: Request, connection: ExecConnection, stack: ExitStack) -> None:
        self._job: str = request.path_params["name"]
        self._connection = connection
        self._stack = stack
        self._message = b""
        self._forwarding = asyncio.create_task(self._forward(request))
        stack.callback(self._forwarding.cancel)

    @property
    def has_succeeded(self) -> bool:
        return self._connection.exit_code == 0

    async def read(self) -> bytes:
        """Returns the next part of the output, or nothing once the tool has exited."""
        while output := await self._connection.read():
            stream, data = output
            if stream == STDOUT:
                return data
            self._message += data
            if len(self._message) > _MESSAGE_BYTES_MAX:
                break
        return b""

    async def read_records[T](self, kind: type[T]) -> list[T] | None:
        """Returns all output as lines of JSON, or None if the tool has failed."""
        lines = bytearray()
        while data := await self.read():
            lines += data
            if len(lines) > RESULT_BYTES_MAX:
                raise NodeError(f"the listing exceeds {RESULT_BYTES_MAX >> 20} MiB", code="MX2022")
        return decode_records(lines, kind) if self.has_succeeded else None

    async def stream(self, first: bytes) -> AsyncIterator[bytes]:
        """Yields `first` and the remaining output, and raises if the tool then fails."""
        data = first or await self.read()
        while data:
            yield data
            await asyncio.sleep(0)  # A fast job must not starve other requests.
            data = await self.read()
        if not self.has_succeeded:
            raise NodeError(self.reason(), code="MX2022")

    def respond(self, content: AsyncIterator[bytes], media_type: str) -> Response:
        """Returns a response that keeps the tool running until it is complete."""
        return _DuplexResponse(content, media_type, self._stack.pop_all(), self._forwarding)

    def failure(
        self, action: str, failures: Mapping[int | None, tuple[int, str, str | None]] = FAILURES
    ) -> Response:
        killed = 500, "MX2022", f"run `maxwell why {self._job}` to see whether the job has ended"
        status, code, hint = failures.get(self._connection.exit_code, killed)
        message = f"failed to {action} {self._job!r}: {self.reason()}"
        return error_response(NodeError(message, code=code, hint=hint), status)

    def reason(self) -> str:
        text = self._message[-_MESSAGE_BYTES_MAX:].decode(errors="replace").strip()
        text = "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)
        return text or "the operation was interrupted"

    async def _forward(self, request: Request) -> None:
        while (message := await request.receive())["type"] == "http.request":
            await self._connection.write(message.get("body", b""))
            if not message.get("more_body"):
                self._connection.close_stdin()
        self._connection.close()


class _DuplexResponse(ClosingStreamingResponse):
    """Leaves the request body to the task that forwards it."""

    def __init__(
        self,
        content: AsyncIterator[bytes],
        media_type: str,
        stack: ExitStack,
        forwarding: asyncio.Task[None],
    ) -> None:
        super().__init__(content, media_type, stack.close)
        self._forwarding = forwarding

    async def listen_for_disconnect(self, receive: Receive) -> None:
        await self._forwarding


def decode_records[T](lines: bytes | bytearray, kind: type[T]) -> list[T]:
    """Validates a tool's lines of JSON, since the job can control the tool."""
    try:
        return msgspec.json.Decoder(kind).decode_lines(lines)
    except msgspec.DecodeError, ValueError, RecursionError:
        raise NodeError(
            "the agent in the job's sandbox sent a malformed result",
            hint="check whether the job interferes with the `maxwell-vm-agent` process",
        ) from None


def path_parameter(request: Request) -> str:
    """Returns the `path` parameter. Starlette would replace bytes that are not UTF-8."""
    query: str = request.scope["query_string"].decode(errors="surrogateescape")
    return checked_path(dict(parse_qsl(query, errors="surrogateescape")).get("path", ""))


def checked_path(path: str, field: str = "path") -> str:
    if not 0 < len(path.encode(errors="surrogateescape")) <= PATH_BYTES_MAX or "\0" in path:
        raise ConfigError(
            f"{field}: invalid value {path[:64]!r}: expected 1 to {PATH_BYTES_MAX:,} non-NUL bytes",
            code="MX1006",
            hint="use . for the job's working directory",
        )
    return path
