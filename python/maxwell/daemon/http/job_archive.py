"""Relays tar archives between a client and the agent's `archive` role in a job's sandbox.

The node neither parses nor stores them.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl

from starlette.responses import Response

from maxwell.api.exec_models import ExecRequest
from maxwell.api.models import TAR_TYPE
from maxwell.daemon.http.exec_connection import ExecConnection, encode_command
from maxwell.daemon.http.exec_slots import ExecSlots
from maxwell.daemon.http.query import Query
from maxwell.daemon.http.responses import ClosingStreamingResponse, error_response
from maxwell.daemon.http.routes import ROUTES
from maxwell.errors import ConfigError, NodeError
from maxwell.util.archive.directory_walk import PATH_BYTES_MAX
from maxwell.vm.protocol import STDOUT

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Generator

    from starlette.requests import Request

    from maxwell.daemon.http.job_access import JobAccess

_ROUTES: Final = {route.name: route for route in ROUTES}
_MESSAGE_BYTES_MAX: Final = 2 * PATH_BYTES_MAX
_FAILURES: Final[dict[int | None, tuple[int, str, str | None]]] = {
    1: (400, "MX2022", None),
    2: (
        404,
        "MX1101",
        "relative paths start at the job's working directory; ~ and wildcards are literal",
    ),
    3: (400, "MX1101", None),
    4: (507, "MX2022", "delete files in the job, or give a VM a larger --disk-max"),
}
"""The HTTP status, error code and hint for each exit status in `crates/agent/src/archive.rs`."""


class ArchiveService:
    """Serves `GET` and `PUT` of a job's `/archive`."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access
        self._slots = ExecSlots()

    async def download(self, request: Request) -> Response:
        """Streams an archive. A failure after its first byte aborts the response."""
        with ExitStack() as stack:
            copy = await self._start(request, "archive", "get", stack)
            with copy.attached(request):
                first = await copy.read()
            if not first:
                return copy.failure("from")
            return ClosingStreamingResponse(copy.stream(first), TAR_TYPE, stack.pop_all().close)

    async def upload(self, request: Request) -> Response:
        """Extracts the request body, and responds as soon as that succeeds or fails."""
        with ExitStack() as stack:
            copy = await self._start(request, "put_archive", "put", stack)
            stack.enter_context(copy.attached(request))
            await copy.read()
        return Response(status_code=204) if copy.connection.exit_code == 0 else copy.failure("to")

    async def _start(self, request: Request, route: str, verb: str, stack: ExitStack) -> _Copy:
        query = Query(_ROUTES[route], request.query_params)
        modes = [f"{verb}-{flag}" for flag in ("file", "follow", "rename") if query.flag(flag)]
        arguments = ["/proc/self/exe", "archive", modes[0] if modes else verb, _path(request)]
        command, name = encode_command(ExecRequest(command=arguments)), request.path_params["name"]
        process = await self._access.authorize(name, "cp")
        stack.enter_context(self._slots.hold(name, process.pid))
        job = await self._access.connect(name, "cp")
        connection = ExecConnection(job.reader, job.writer, command, name)
        stack.callback(connection.close)
        return _Copy(name, connection)


class _Copy:
    """One run of the `archive` role."""

    def __init__(self, job: str, connection: ExecConnection) -> None:
        self.connection: Final = connection
        self._job = job
        self._message = b""

    async def read(self) -> bytes:
        """Returns the next part of the archive, or nothing once the role has exited."""
        while output := await self.connection.read():
            stream, data = output
            if stream == STDOUT:
                return data
            self._message += data
            if len(self._message) > _MESSAGE_BYTES_MAX:
                break
        return b""

    async def stream(self, data: bytes) -> AsyncIterator[bytes]:
        while data:
            yield data
            await asyncio.sleep(0)  # A fast job must not starve other requests.
            data = await self.read()
        if self.connection.exit_code != 0:
            raise NodeError(self._reason(), code="MX2022")

    @contextmanager
    def attached(self, request: Request) -> Generator[None]:
        """Forwards the request body, and ends the copy if the client disconnects."""

        async def forward() -> None:
            while (message := await request.receive())["type"] == "http.request":
                await self.connection.write(message.get("body", b""))
                if not message.get("more_body"):
                    self.connection.close_stdin()
            self.connection.close()

        task = asyncio.create_task(forward())
        try:
            yield
        finally:
            task.cancel()

    def failure(self, direction: str) -> Response:
        killed = 500, "MX2022", f"run `maxwell why {self._job}` to see whether the job has ended"
        status, code, hint = _FAILURES.get(self.connection.exit_code, killed)
        message = f"failed to copy {direction} {self._job!r}: {self._reason()}"
        return error_response(NodeError(message, code=code, hint=hint), status)

    def _reason(self) -> str:
        text = self._message[-_MESSAGE_BYTES_MAX:].decode(errors="replace").strip()
        text = "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)
        return text or "the copy was interrupted"


def _path(request: Request) -> str:
    """Returns the `path` parameter. Starlette would replace bytes that are not UTF-8."""
    query: str = request.scope["query_string"].decode(errors="surrogateescape")
    path = dict(parse_qsl(query, errors="surrogateescape")).get("path", "")
    if not 0 < len(path.encode(errors="surrogateescape")) <= PATH_BYTES_MAX or "\0" in path:
        raise ConfigError(
            f"path: invalid value {path[:64]!r}: expected 1 to {PATH_BYTES_MAX:,} non-NUL bytes",
            code="MX1006",
            hint="use ?path=. for the job's working directory",
        )
    return path
