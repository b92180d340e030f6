"""The endpoint's ASGI application, which tells control requests from those into a sandbox."""

from __future__ import annotations

from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match, Route

from maxwell.node.e2b.build_clients import BuildClients, SandboxActivity
from maxwell.node.e2b.build_uploads import UPLOAD_PATH, BuildUploads
from maxwell.node.e2b.builder import Builder
from maxwell.node.e2b.builds import Builds
from maxwell.node.e2b.callers import Caller, Callers
from maxwell.node.e2b.control import SandboxControl
from maxwell.node.e2b.creation import SandboxFactory
from maxwell.node.e2b.errors import E2bError, as_e2b_error, invalid, unsupported
from maxwell.node.e2b.guest_router import GUEST_PORT, GuestRouter, target_of
from maxwell.node.e2b.interpreter import INTERPRETER_PORT
from maxwell.node.e2b.node_calls import NodeCalls
from maxwell.node.e2b.snapshots import SnapshotControl
from maxwell.node.e2b.template_control import TemplateControl
from maxwell.node.e2b.template_store import TemplateStore
from maxwell.node.e2b.websocket_tunnel import tunnel_protocol
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.node.http.app import PeerKeyOpener
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.storage.uploads import UploadStore
    from maxwell.records.api.auth_token import ReloadingToken


class E2bApp:
    """Serves E2B's protocol from the node API in `node_app`.

    Attributes:
        websocket_protocol: takes over the connections that ask for a WebSocket.
    """

    def __init__(
        self,
        settings: E2bSettings,
        node_app: ASGIApp,
        token: ReloadingToken,
        engine: EngineClient,
        ask_peers: PeerKeyOpener | None,
        uploads: UploadStore,
    ) -> None:
        clock = engine.clock
        self._callers = Callers(node_app, token, engine, ask_peers)
        self._guests = GuestRouter(NodeCalls(node_app), settings, clock)
        self._templates = templates = TemplateStore(settings)
        self._uploads = BuildUploads(uploads, clock)
        factory = SandboxFactory(settings, clock)
        operator = Caller(NodeCalls(node_app))
        self._activity = SandboxActivity()
        clients = BuildClients(self._callers, self._activity)
        builder = Builder(factory, templates, self._uploads)
        builds = Builds(builder, templates, clients, operator, clock)
        controls = (
            SandboxControl(factory, templates, builds, clock),
            TemplateControl(templates, builds, self._uploads),
            SnapshotControl(templates),
        )
        self._routes = [
            (Route(path, handler, methods=[method]), handler)
            for control in controls
            for method, path, handler in control.routes
        ]
        # Any page may call, because requests carry their own key or token, and no cookies.
        self._serve_any_origin = CORSMiddleware(
            self._serve, ["*"], allow_methods=["*"], allow_headers=["*"], expose_headers=["*"]
        )
        self.websocket_protocol: Final = tunnel_protocol(self._route_websocket)

    async def prepare(self) -> None:
        """Does the slow work that the first requests would otherwise wait for."""
        await self._templates.prepare()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        serve = self._serve if _is_for_own_server(scope) else self._serve_any_origin
        await serve(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_started = False

        async def begin(message: Message) -> None:
            nonlocal has_started
            has_started = True
            await send(message)

        try:
            _check_transport(scope)
            request = Request(scope, receive)
            if (target := target_of(request.headers)) is None:
                response = await self._route(request)
                await response(scope, receive, begin)
                return
            with self._activity.serving(target[0]):
                response = await self._guests.route(request, *target)
                await response(scope, receive, begin)
        except Exception as error:
            if has_started:
                raise  # Abort the connection so that the client detects the truncation.
            await as_e2b_error(error).response()(scope, receive, send)

    async def _route(self, request: Request) -> ASGIApp:
        scope = request.scope
        if scope["path"] == "/health":
            return Response(status_code=HTTPStatus.NO_CONTENT)
        if scope["path"] == "/files":
            return await self._guests.route_signed(request)
        if (request.method, scope["path"]) == ("PUT", UPLOAD_PATH):
            return await self._uploads.receive(request)
        caller = await self._callers.of(request)
        for route, handler in self._routes:
            match, matched = route.matches(scope)
            if match == Match.FULL:
                scope.update(matched)
                await self._callers.authorize(request, caller)
                return await handler(request, caller)
        raise unsupported(f"{request.method} {scope['path'][:200]}")

    async def _route_websocket(self, scope: Scope) -> tuple[Sandbox, int]:
        _check_transport(scope)
        return await self._guests.open_port(Headers(scope=scope))


def _is_for_own_server(scope: Scope) -> bool:
    """Returns whether a sandbox's own server answers, which decides on origins itself."""
    with suppress(E2bError):
        if target := target_of(Headers(scope=scope)):
            return target[1] not in {GUEST_PORT, INTERPRETER_PORT}
    return False


def _check_transport(scope: Scope) -> None:
    client, _ = scope["client"] or ("", 0)
    if scope["scheme"] != "https" and not is_loopback(client):
        raise invalid("plain HTTP request sent to an HTTPS port; use an https:// URL")
