"""The ASGI application and HTTP servers of the daemon's API process.

Forwards HTTP requests to the engine over an RPC channel and exits when the channel closes. The Unix
socket admits only the node's owner; the loopback and remote listeners require a token, except
for the readiness check.

`serve` starts a server for each listener. A request passes its listener's authentication, then
`GrantAuthMiddleware` and `JobAliasMiddleware`, before `App` routes it to one of the `Handlers`.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec
import uvicorn
from starlette.exceptions import HTTPException
from starlette.routing import Route, Router
from uvicorn.protocols.http.h11_impl import H11Protocol

from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.e2b.settings import E2bSettings
from maxwell.node.http.auth import TokenAuthMiddleware
from maxwell.node.http.certificate import Certificate
from maxwell.node.http.engine_client import EngineClient
from maxwell.node.http.grant_auth import GrantAuthMiddleware
from maxwell.node.http.handlers import Handlers
from maxwell.node.http.job_aliases import JobAliasMiddleware
from maxwell.node.http.key_port import KeyPort
from maxwell.node.http.key_service import ClusterKeyService, LocalKeys
from maxwell.node.http.model_keys import ModelKeyApp
from maxwell.node.http.readiness import Readiness, is_readiness_check
from maxwell.node.http.recent_samples import History
from maxwell.node.http.reply_deliveries import DRAIN_TIMEOUT_S, ReplyDeliveries
from maxwell.node.http.responses import error_response
from maxwell.node.http.routes import ROUTES
from maxwell.node.http.tls_listener import RequestTimeoutProtocol, TlsListener
from maxwell.node.http.unix_socket_auth import PeerAuthProtocol
from maxwell.node.http.validation import TooLarge, load_parser
from maxwell.node.rpc.channel import RpcChannel
from maxwell.node.rpc.messages import Done, EngineMessage, RepliesDelivered
from maxwell.node.storage.uploads import UploadError, UploadStore
from maxwell.records.api.state_dir import UPLOADS_DIR
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from maxwell.node.http.grant_auth import GrantRouter
    from maxwell.records.api.auth_token import ReloadingToken

KEEP_ALIVE_S: Final = 600
"""Keep-alive timeout for local connections."""
REMOTE_KEEP_ALIVE_S: Final = 60
"""Keep-alive timeout for remote connections, which may be unauthenticated."""
REMOTE_CONNECTIONS_MAX: Final = 4_000
"""Maximum concurrent remote connections, leaving file descriptors for the Unix socket."""
SHUTDOWN_TIMEOUT_S: Final = 1
"""Grace period for in-flight responses at shutdown."""


class RemoteListenerConfig(msgspec.Struct, frozen=True):
    """Settings of the listener for remote clients."""

    listener: int
    certificate: Certificate
    is_plain: bool
    """Whether loopback clients may use plain HTTP on this listener."""


class E2bListenerConfig(msgspec.Struct, frozen=True):
    """Settings of the listener for E2B's SDKs."""

    listener: int
    certificate: Certificate | None
    """None if it listens only on loopback."""
    settings: E2bSettings


class ApiProcessConfig(msgspec.Struct, frozen=True):
    """File descriptors and settings that the engine passes to the API process."""

    link: int  # File descriptor of the channel to the engine.
    socket: int
    """File descriptor of the Unix socket listener."""
    logs: str
    """Directory of process logs."""
    tcp: int | None = None
    """File descriptor of the loopback listener."""
    outside: RemoteListenerConfig | None = None
    token: str = ""
    """Path of the reloadable token file. `MAXWELL_TOKEN` holds the initial token."""
    e2b: E2bListenerConfig | None = None
    keys: int | None = None
    """File descriptor of the listener for model keys."""


class App:
    """The ASGI application: routes requests and converts exceptions to error responses."""

    def __init__(self, handlers: Handlers, extra_routes: Sequence[Route] = ()) -> None:
        served = [Route(r.path, getattr(handlers, r.name), methods=[r.method]) for r in ROUTES]
        self._router = Router(
            [*extra_routes, *served],
            redirect_slashes=False,
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response_started = False

        async def begin(message: Message) -> None:
            nonlocal response_started
            response_started = True
            await send(message)

        # With `app` in the scope, Starlette raises 404 and 405 instead of responding itself.
        scope["app"] = self
        try:
            await self._router(scope, receive, begin)
        except Exception as error:
            if response_started:
                raise  # Abort the connection so that the client detects the truncation.
            await _exception_response(error, scope)(scope, receive, send)


type PeerKeyOpener = Callable[[str], Awaitable[str | None]]
"""Returns what `maxwell.node.e2b.keys.open_key` does on the peer that issued an API key."""


class ClusterService(NamedTuple):
    """The application and background task of a cluster-enabled API process."""

    app: ASGIApp
    run: Coroutine[None, None, None]
    """The membership task, which must run until shutdown."""
    grant_router: GrantRouter | None = None
    open_peer_key: PeerKeyOpener | None = None
    keys: ClusterKeyService | None = None
    has_joined: Callable[[], bool] | None = None


type JoinCluster = Callable[[EngineClient, History, Path, UploadStore], ClusterService]


class NodeApi:
    """The request handlers and background tasks of an API process, without its listeners.

    Args:
        logs: the directory of process logs.
        join_cluster: None for a standalone node.
    """

    def __init__(self, engine: EngineClient, logs: Path, join_cluster: JoinCluster | None) -> None:
        self._engine = engine
        self._history = History(engine)
        self._deliveries = ReplyDeliveries(engine.clock)
        self.uploads = uploads = UploadStore(logs.with_name(UPLOADS_DIR), engine.clock)
        uploads.remove_partial()
        self._cluster = join_cluster and join_cluster(engine, self._history, logs, uploads)
        self.cluster_keys: Final = self._cluster and self._cluster.keys
        self.readiness: Final = Readiness(engine, self._cluster and self._cluster.has_joined)
        if self._cluster is None:
            self._app: ASGIApp = App(Handlers(engine, self._history, logs, uploads))
        else:
            self._app = self._cluster.app

    def app(self, *, owner_only: bool) -> ASGIApp:
        """Returns the application for a listener; see `GrantAuthMiddleware`."""
        router = None if self._cluster is None else self._cluster.grant_router
        aliased = JobAliasMiddleware(self._app)
        return GrantAuthMiddleware(aliased, owner_only=owner_only, router=router)

    @property
    def open_peer_key(self) -> PeerKeyOpener | None:
        return self._cluster and self._cluster.open_peer_key

    def model_keys(self, token: ReloadingToken, port: KeyPort) -> ModelKeyApp:
        local = LocalKeys(self._engine, token)
        if self.cluster_keys is not None:
            self.cluster_keys.attach(local)
        return ModelKeyApp(self.cluster_keys or local, port, self._deliveries)

    async def run(self) -> None:
        """Runs the background tasks until the engine has stopped."""
        async with asyncio.TaskGroup() as tasks:
            history_task = tasks.create_task(self._history.run())
            delivery_task = tasks.create_task(self._deliver_last_replies())
            if self._cluster is not None:
                tasks.create_task(self._cluster.run)
            await self._engine.ended.wait()
            history_task.cancel()
            delivery_task.cancel()

    async def _deliver_last_replies(self) -> None:
        await self._engine.awaits_delivery.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                await self._deliveries.drain()
                if self.cluster_keys is not None:
                    await self.cluster_keys.drain()
        with suppress(MaxwellError):  # The engine has skipped the wait.
            await self._engine.request(RepliesDelivered(), Done)


def _exception_response(error: Exception, scope: Scope) -> ASGIApp:
    if isinstance(error, HTTPException):
        request_line = f"{scope['method']} {scope['path'][:200]}"
        unknown = ConfigError(
            f"unknown endpoint: {request_line}",
            code="MX1001",
            hint="see /openapi.json for the available endpoints",
        )
        return error_response(unknown, error.status_code)
    if isinstance(error, UploadError):
        return error_response(error, error.status)
    return error_response(error, 413 if isinstance(error, TooLarge) else None)


def _stating_version(app: ASGIApp) -> ASGIApp:
    """Adds the header with which clients diagnose version mismatches.

    The readiness check omits it, because that may be the only path that a proxy makes public.
    """
    header = (b"server", f"maxwell/{__version__}".encode())

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        def send_with_version(message: Message) -> Awaitable[None]:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [header, *message.get("headers", ())]}
            return send(message)

        await app(scope, receive, send if is_readiness_check(scope) else send_with_version)

    return serve


class _Server(uvicorn.Server):
    """A uvicorn server that runs until the engine stops, with no periodic wake-ups."""

    def __init__(
        self,
        app: ASGIApp,
        engine: EngineClient,
        protocol: type[asyncio.Protocol] = H11Protocol,
        websockets: type[asyncio.Protocol] | None = None,
    ) -> None:
        super().__init__(
            uvicorn.Config(
                _stating_version(app),
                http=protocol,
                ws=websockets or "none",
                lifespan="off",
                interface="asgi3",
                log_config=None,
                log_level="critical",
                access_log=False,
                proxy_headers=False,
                timeout_keep_alive=KEEP_ALIVE_S,
                timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
            )
        )
        self._engine = engine

    async def main_loop(self) -> None:
        await self._engine.ended.wait()

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        """Installs no signal handlers, because the engine coordinates shutdown."""
        yield


class _RemoteServer(_Server):
    def __init__(
        self,
        app: ASGIApp,
        engine: EngineClient,
        remote: RemoteListenerConfig,
        websockets: type[asyncio.Protocol] | None = None,
    ) -> None:
        super().__init__(app, engine, RequestTimeoutProtocol, websockets)
        self.config.limit_concurrency = REMOTE_CONNECTIONS_MAX
        self.config.timeout_keep_alive = REMOTE_KEEP_ALIVE_S
        self._listener = socket.socket(fileno=remote.listener)
        self._certificate = remote.certificate

    async def main_loop(self) -> None:
        """Accepts connections until the engine stops or the listener fails."""

        def protocol_factory() -> asyncio.Protocol:
            return RequestTimeoutProtocol(self.config, self.server_state, self.lifespan.state)

        tls_listener = TlsListener(self._listener, self._certificate, protocol_factory)
        accept_task = asyncio.create_task(tls_listener.serve_forever())
        shutdown_task = asyncio.create_task(super().main_loop())
        await asyncio.wait((accept_task, shutdown_task), return_when=asyncio.FIRST_COMPLETED)
        self._listener.close()
        if accept_task.done():
            # Crash the API process; its replacement resumes listening.
            accept_task.result()
        accept_task.cancel()


async def _serve_e2b(
    config: E2bListenerConfig, api: NodeApi, engine: EngineClient, token: ReloadingToken
) -> None:
    from maxwell.node.e2b.app import E2bApp

    node_app = api.app(owner_only=False)
    app = E2bApp(config.settings, node_app, token, engine, api.open_peer_key, api.uploads)
    preparation = asyncio.create_task(app.prepare())
    if config.certificate is None:
        server = _Server(app, engine, websockets=app.websocket_protocol)
        await server.serve([socket.socket(fileno=config.listener)])
    else:
        remote = RemoteListenerConfig(config.listener, config.certificate, is_plain=True)
        await _RemoteServer(app, engine, remote, app.websocket_protocol).serve([])
    preparation.cancel()


async def _serve_keys(app: ModelKeyApp, port: KeyPort, engine: EngineClient) -> None:
    opening, ending = asyncio.create_task(port.listener()), asyncio.create_task(engine.ended.wait())
    await asyncio.wait((opening, ending), return_when=asyncio.FIRST_COMPLETED)
    if not opening.cancel():
        await _Server(app, engine, RequestTimeoutProtocol).serve([opening.result()])


async def serve(
    setup: ApiProcessConfig, token: ReloadingToken, join_cluster: JoinCluster | None = None
) -> None:
    """Serves HTTP until the engine closes the channel. TCP clients must authenticate."""
    link = socket.socket(fileno=setup.link)
    engine = EngineClient(
        RpcChannel(link, cast("type[EngineMessage]", EngineMessage)), SYSTEM_CLOCK
    )
    api = NodeApi(engine, Path(setup.logs), join_cluster)
    owners = socket.socket(fileno=setup.socket)
    key_port = KeyPort(Path(setup.logs).parent, setup.keys)
    keys = api.model_keys(token, key_port)
    for_owners = keys.issuing(api.app(owner_only=True))
    for_others = keys.issuing(api.app(owner_only=False))
    with_readiness = api.readiness.beside
    servers = [
        _Server(with_readiness(for_owners), engine, PeerAuthProtocol).serve([owners]),
        _serve_keys(keys, key_port, engine),
    ]
    if setup.tcp is not None:
        listener = socket.socket(fileno=setup.tcp)
        auth = TokenAuthMiddleware(for_others, token, listener.getsockname()[0])
        servers.append(_Server(with_readiness(auth), engine).serve([listener]))
    if setup.outside is not None:
        auth = TokenAuthMiddleware(for_others, token, "localhost", is_plain=setup.outside.is_plain)
        remote_app = with_readiness(keys.beside(auth))
        servers.append(_RemoteServer(remote_app, engine, setup.outside).serve([]))
    if setup.e2b is not None:
        servers.append(_serve_e2b(setup.e2b, api, engine, token))
    async with asyncio.TaskGroup() as tasks:
        for serving in servers:
            tasks.create_task(serving)
        tasks.create_task(asyncio.to_thread(load_parser))
        tasks.create_task(api.run())
