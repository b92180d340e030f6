"""The daemon's API process: `python -m maxwell.serve.web '{"link": …}'`.

Forwards HTTP requests to the engine over an RPC channel and exits when the channel closes. The Unix
socket admits only the node's owner; the loopback and remote listeners require a token.
"""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import socket
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec
import uvicorn
from starlette.exceptions import HTTPException
from starlette.routing import Route, Router
from uvicorn.protocols.http.h11_impl import H11Protocol

from maxwell.errors import ConfigError
from maxwell.serve.certificate import Certificate
from maxwell.serve.http.answers import refusal
from maxwell.serve.http.asked import TooLarge, load_parser
from maxwell.serve.http.door import Door, Stranger
from maxwell.serve.http.engine import Engine
from maxwell.serve.http.guard import Guard
from maxwell.serve.http.handlers import Handlers
from maxwell.serve.http.history import History
from maxwell.serve.http.holders import Holders
from maxwell.serve.http.owner import OwnerProtocol
from maxwell.serve.http.routes import ROUTES
from maxwell.serve.link import Link
from maxwell.serve.state import CLUSTER_VARIABLE, TOKEN_VARIABLE
from maxwell.serve.tokens import Token
from maxwell.serve.uploads import FOLDER, UploadError, Uploads
from maxwell.serve.verbs import Said
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

KEEP_ALIVE_S: Final = 600
"""Keep-alive timeout for local connections."""
STRANGER_ALIVE_S: Final = 60
"""Keep-alive timeout for remote connections, which may be unauthenticated."""
STRANGERS_MAX: Final = 4_000
"""Maximum concurrent remote connections, leaving file descriptors for the Unix socket."""
END_S_MAX: Final = 1
"""Grace period for in-flight responses at shutdown."""


class Outside(msgspec.Struct, frozen=True):
    """Settings of the listener for remote clients."""

    listener: int
    certificate: Certificate
    is_plain: bool
    """Whether loopback clients may use plain HTTP on this listener."""


class Setup(msgspec.Struct, frozen=True):
    """File descriptors and settings that the engine passes to the API process."""

    link: int
    socket: int
    """File descriptor of the Unix socket listener."""
    logs: str
    """Directory of process logs."""
    tcp: int | None = None
    """File descriptor of the loopback listener."""
    outside: Outside | None = None
    token: str = ""
    """Path of the reloadable token file. `MAXWELL_TOKEN` holds the initial token."""


class App:
    """The ASGI application: routes requests and converts exceptions to error responses.

    `more` adds routes to the standard ones.
    """

    def __init__(self, handlers: Handlers, more: Sequence[Route] = ()) -> None:
        served = [Route(r.path, getattr(handlers, r.name), methods=[r.method]) for r in ROUTES]
        self._router = Router(
            [*more, *served],
            redirect_slashes=False,
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        has_begun = False

        async def begin(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        # With `app` in the scope, Starlette raises 404 and 405 instead of responding itself.
        scope["app"] = self
        try:
            await self._router(scope, receive, begin)
        except Exception as error:
            if has_begun:
                raise  # Abort the connection so that the client detects the truncation.
            await _refuse(error, scope)(scope, receive, send)


def _refuse(error: Exception, scope: Scope) -> ASGIApp:
    if isinstance(error, HTTPException):
        asked = f"{scope['method']} {scope['path'][:200]}"
        unknown = ConfigError(
            f"not served: {asked}", code="MX1001", hint="/openapi.json lists what is"
        )
        return refusal(unknown, error.status_code)
    if isinstance(error, UploadError):
        return refusal(error, error.status)
    return refusal(error, 413 if isinstance(error, TooLarge) else None)


class _Server(uvicorn.Server):
    """A uvicorn server that runs until the engine stops, with no periodic wake-ups."""

    def __init__(
        self, app: ASGIApp, engine: Engine, protocol: type[asyncio.Protocol] = H11Protocol
    ) -> None:
        super().__init__(
            uvicorn.Config(
                app,
                http=protocol,
                ws="none",
                lifespan="off",
                interface="asgi3",
                log_config=None,
                log_level="critical",
                access_log=False,
                proxy_headers=False,
                timeout_keep_alive=KEEP_ALIVE_S,
                timeout_graceful_shutdown=END_S_MAX,
            )
        )
        self._engine = engine

    async def main_loop(self) -> None:
        # Clients use this header to diagnose version mismatches.
        self.server_state.default_headers = [(b"server", f"maxwell/{__version__}".encode())]
        await self._engine.ended.wait()

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        """Installs no signal handlers, because the engine coordinates shutdown."""
        yield


class _Outside(_Server):
    """The HTTP server for remote clients."""

    def __init__(self, app: ASGIApp, engine: Engine, outside: Outside) -> None:
        super().__init__(app, engine, Stranger)
        self.config.limit_concurrency = STRANGERS_MAX
        self.config.timeout_keep_alive = STRANGER_ALIVE_S
        self._listener = socket.socket(fileno=outside.listener)
        self._certificate = outside.certificate

    async def main_loop(self) -> None:
        """Accepts connections until the engine stops or the listener fails."""

        def speaker() -> asyncio.Protocol:
            return Stranger(self.config, self.server_state, self.lifespan.state)

        door = Door(self._listener, self._certificate, speaker)
        standing = asyncio.create_task(door.stand_open())
        ending = asyncio.create_task(super().main_loop())
        await asyncio.wait((standing, ending), return_when=asyncio.FIRST_COMPLETED)
        self._listener.close()
        if standing.done():
            # Crash the API process; its replacement resumes listening.
            standing.result()
        standing.cancel()


async def serve(setup: Setup, token: Token, cluster: str | None = None) -> None:
    """Serves HTTP until the engine closes the channel. TCP clients must authenticate.

    `cluster` is a JSON-encoded `maxwell.cluster.member.Joined`, or None for a standalone node.
    """
    link = socket.socket(fileno=setup.link)
    engine = Engine(Link(link, cast("type[Said]", Said)))
    history = History(engine)
    logs = Path(setup.logs)
    uploads = Uploads(logs.with_name(FOLDER))
    uploads.clear()
    part = None
    if cluster is None:
        app: ASGIApp = App(Handlers(engine, history, logs, uploads))
    else:
        from maxwell.cluster.join import join

        part = join(cluster, engine, history, logs, uploads, App)
        app = part.app
    owners = socket.socket(fileno=setup.socket)
    for_owners, for_others = (Holders(app, are_owners=are_owners) for are_owners in (True, False))
    servers = [_Server(for_owners, engine, OwnerProtocol).serve([owners])]
    if setup.tcp is not None:
        listener = socket.socket(fileno=setup.tcp)
        guard = Guard(for_others, token, listener.getsockname()[0])
        servers.append(_Server(guard, engine).serve([listener]))
    if setup.outside is not None:
        guard = Guard(for_others, token, "localhost", is_plain=setup.outside.is_plain)
        servers.append(_Outside(guard, engine, setup.outside).serve([]))
    async with asyncio.TaskGroup() as tasks:
        for serving in servers:
            tasks.create_task(serving)
        tasks.create_task(asyncio.to_thread(load_parser))
        keeping = tasks.create_task(history.keep())
        if part is not None:
            tasks.create_task(part.run)
        await engine.ended.wait()
        keeping.cancel()


def main() -> None:
    """Runs the API process. The only argument is a JSON-encoded `Setup`."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    setup = msgspec.json.decode(sys.argv[1], type=Setup)
    # Each streaming client holds a connection, so raise the file descriptor limit.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    token = Token(os.environ[TOKEN_VARIABLE], Path(setup.token) if setup.token else None)
    asyncio.run(serve(setup, token, os.environ.pop(CLUSTER_VARIABLE, None)))


if __name__ == "__main__":
    main()
