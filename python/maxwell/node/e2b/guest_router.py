"""Routes and authorizes the requests that go into a sandbox.

They carry the sandbox's token and no API key, so they use the operator's authority on the node API.

The port selects who answers. This process itself serves `GUEST_PORT`: commands, files and watchers.
`INTERPRETER_PORT` goes to the code interpreter in the VM, and any other to the user's own server.
"""

from __future__ import annotations

import hmac
import re
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from maxwell.node.e2b import file_transfer, filesystem, processes
from maxwell.node.e2b.bodies import read_integer
from maxwell.node.e2b.connect_rpc import STREAM_TYPE, GuestRequest, MessageStream, end_of_stream
from maxwell.node.e2b.errors import E2bError, as_e2b_error, invalid, unsupported
from maxwell.node.e2b.interpreter import INTERPRETER_PORT, connect_interpreter
from maxwell.node.e2b.pauses import TimeoutWatch, require_running
from maxwell.node.e2b.port_proxy import PortProxy, await_port
from maxwell.node.e2b.restarts import Stopped, require_unstopped
from maxwell.node.e2b.sandbox import ID_PATTERN, NotFound, exit_of, find_sandbox, list_sandboxes
from maxwell.node.e2b.watchers import WatchService
from maxwell.node.http.responses import json_response

if TYPE_CHECKING:
    from starlette.datastructures import Headers
    from starlette.requests import Request
    from starlette.types import ASGIApp

    from maxwell.node.e2b.node_calls import NodeCalls
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.records.api import models as api
    from maxwell.util.clock import Clock

GUEST_PORT: Final = 49_983
"""The port at which SDKs expect the process and filesystem services."""
_PORT_HOST: Final = re.compile(rf"(\d{{1,5}})-({ID_PATTERN})\..+")
_PROCESS: Final = "/process.Process/"
_FILESYSTEM: Final = "/filesystem.Filesystem/"


def target_of(headers: Headers) -> tuple[str, int] | None:
    """Returns the sandbox ID and the port that a request's host name or headers select."""
    if match := _PORT_HOST.fullmatch(headers.get("host", "").lower()):
        sandbox_id, port = match[2], int(match[1])
    elif sandbox_id := headers.get("e2b-sandbox-id", ""):
        port = read_integer(headers.get("e2b-sandbox-port"), "E2b-Sandbox-Port", GUEST_PORT)
    else:
        return None
    if not 0 < port <= 0xFFFF:
        raise invalid(f"invalid port {port}")
    return sandbox_id, port


class GuestRouter:
    """Serves a sandbox's services and ports."""

    def __init__(self, node: NodeCalls, settings: E2bSettings, clock: Clock) -> None:
        self._node, self._settings, self._clock = node, settings, clock
        self._timeouts = TimeoutWatch()
        self._signers: dict[tuple[str, int], Sandbox] = {}  # Caches tokens, which listings omit.
        watches = WatchService()
        self._unary = {_PROCESS + name: method for name, method in processes.METHODS.items()}
        self._streaming = {_PROCESS + name: method for name, method in processes.STREAMS.items()}
        for name, method in (filesystem.METHODS | watches.unary).items():
            self._unary[_FILESYSTEM + name] = method
        self._streaming |= {
            _FILESYSTEM + name: method for name, method in watches.streaming.items()
        }

    async def route(self, request: Request, sandbox_id: str, port: int) -> ASGIApp:
        """Returns the response to a request, or raises `E2bError`."""
        path: str = request.scope["path"]
        is_rpc = port == GUEST_PORT and path.startswith((_PROCESS, _FILESYSTEM))
        is_authorized = False
        try:
            sandbox = await self._find(sandbox_id)
            if (port, path) == (GUEST_PORT, "/files") and "signature" in request.query_params:
                self._check_signature(request, [sandbox])
            else:
                self._authorize(request.headers, sandbox, port, path)
            is_authorized = True
            return await self._serve(request, sandbox, port)
        except Exception as cause:
            error = await self._explain(sandbox_id, cause) if is_authorized else as_e2b_error(cause)
        if not is_rpc:
            return error.response()
        if request.headers.get("content-type", "").startswith(STREAM_TYPE):
            return Response(end_of_stream(error), media_type=STREAM_TYPE)
        return json_response(error.connect_error(), error.status)

    async def route_signed(self, request: Request) -> ASGIApp:
        """Serves a signed file URL that names no sandbox, by trying the token of each."""
        signers: dict[tuple[str, int], Sandbox] = {}
        for listed in await list_sandboxes(self._node):
            key = listed.id, listed.record.started_unix_ms
            with suppress(E2bError):  # It has just ended.
                signers[key] = self._signers.get(key) or await self._find(listed.id)
        self._signers = signers
        sandbox = self._check_signature(request, list(signers.values()))
        return await self.route(request, sandbox.id, GUEST_PORT)

    async def open_port(self, headers: Headers) -> tuple[Sandbox, int]:
        """Authorizes a WebSocket request, and returns its running sandbox and port."""
        if (target := target_of(headers)) is None or target[1] == GUEST_PORT:
            raise unsupported("WebSockets outside the ports of a sandbox")
        sandbox = await self._find(target[0])
        self._authorize(headers, sandbox, target[1])
        await require_running(sandbox)
        return self._timeouts.guard(sandbox, may_resume=False), target[1]

    async def _find(self, sandbox_id: str) -> Sandbox:
        try:
            return await find_sandbox(self._node, sandbox_id)
        except NotFound as error:
            error.status = HTTPStatus.BAD_GATEWAY  # Here, 404 means a missing file or process.
            raise

    def _check_signature(self, request: Request, candidates: list[Sandbox]) -> Sandbox:
        for sandbox in candidates:
            if file_transfer.is_signed_for(request, sandbox):
                file_transfer.check_expiry(request, self._clock.wall_s())
                return sandbox
        raise E2bError(HTTPStatus.UNAUTHORIZED, "invalid signature")

    def _authorize(self, headers: Headers, sandbox: Sandbox, port: int, path: str = "") -> None:
        def has(header: str, token: str) -> bool:
            return hmac.compare_digest(headers.get(header, "").encode(), token.encode())

        is_owner = has("x-access-token", sandbox.record.token)
        may_visit = is_owner or has("e2b-traffic-access-token", sandbox.traffic_token)
        if port in {GUEST_PORT, INTERPRETER_PORT}:
            # The interpreter's SDK sends only the traffic token when it manages contexts.
            is_context = port == INTERPRETER_PORT and path.startswith("/contexts")
            if not (may_visit if is_context else is_owner):
                raise E2bError(HTTPStatus.UNAUTHORIZED, "missing or invalid X-Access-Token")
        elif sandbox.grant_id and not self._settings.allows_tenant_ports:
            raise E2bError(
                HTTPStatus.FORBIDDEN,
                "this node does not expose the ports of tenants' sandboxes; its operator can allow "
                "that with `maxwell up --tenant-ports-max`",
            )
        elif sandbox.record.is_private and not may_visit:
            raise E2bError(HTTPStatus.FORBIDDEN, "missing or invalid E2B-Traffic-Access-Token")

    async def _serve(self, request: Request, sandbox: Sandbox, port: int) -> ASGIApp:
        method, path = request.method, request.scope["path"]
        is_probe = port == GUEST_PORT and (method, path) == ("GET", "/health")
        await require_running(sandbox, may_resume=not is_probe)
        if path != f"{_FILESYSTEM}CreateWatcher":  # Its call into the VM outlives the request.
            # A stream without a time limit, such as a server's output, would prevent every pause.
            is_finite = path not in self._streaming or "connect-timeout-ms" in request.headers
            sandbox = self._timeouts.guard(sandbox, may_resume=is_finite)
        call = GuestRequest(request, sandbox)
        if port == INTERPRETER_PORT:
            connection = await connect_interpreter(sandbox)
            return PortProxy(sandbox, port, connection, runs_code=path == "/execute")
        if port != GUEST_PORT:
            return PortProxy(sandbox, port, await await_port(sandbox, port))
        if "proto" in request.headers.get("content-type", "") and path != "/files":
            raise unsupported("Protocol Buffers messages", "use Connect's JSON encoding")
        match method, path:
            case "GET", "/health":
                return Response(status_code=HTTPStatus.NO_CONTENT)
            case "GET", "/files":
                return await file_transfer.download(call)
            case "POST", "/files":
                return await file_transfer.upload(call)
            case "POST", _ if path in self._unary:
                return json_response(await self._unary[path](call))
            case "POST", _ if path in self._streaming:
                messages = await self._streaming[path](call)
                return MessageStream(messages, partial(self._explain, sandbox.id))
            case _:
                raise unsupported(f"{method} {path[:200]} in a sandbox")

    async def _explain(self, sandbox_id: str, cause: Exception) -> E2bError:
        """Returns the error for an exception, or says that the sandbox has ended meanwhile."""
        error = as_e2b_error(cause)
        if error.node_code.startswith("MX20") or error.status == HTTPStatus.BAD_GATEWAY:
            try:
                await require_unstopped(await self._find(sandbox_id))
            except NotFound:
                return _ended_error(sandbox_id, await exit_of(self._node, sandbox_id))
            except Stopped as stopped:
                return stopped
            except E2bError:
                pass
        return error


def _ended_error(sandbox_id: str, job: api.Process | None) -> E2bError:
    if job is None or job.cause == "node_shutdown":
        message = f"sandbox {sandbox_id} was interrupted; if its node restarts, connect to it again"
        return E2bError(HTTPStatus.SERVICE_UNAVAILABLE, message)
    reason = f"{job.reason}; the sandbox was killed or reached its end of life"
    return E2bError(HTTPStatus.BAD_GATEWAY, NotFound(sandbox_id, reason).message)
