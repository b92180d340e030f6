"""Sets up cluster membership in a node's API process."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from maxwell.cluster.http.handlers import ClusterHandlers, LocalHandlers
from maxwell.cluster.http.nodes import NodeHandlers
from maxwell.cluster.http.peer import PeerHandlers
from maxwell.cluster.member import ClusterConfig, Member

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from starlette.routing import Route
    from starlette.types import ASGIApp

    from maxwell.daemon.http.engine_client import EngineClient
    from maxwell.daemon.http.handlers import Handlers
    from maxwell.daemon.http.history import History
    from maxwell.daemon.storage.uploads import UploadStore


class ClusterService(NamedTuple):
    """The application and background task of a cluster-enabled API process."""

    app: ASGIApp
    """Serves client requests."""
    run: Coroutine[None, None, None]
    """The membership task, which must run until shutdown."""


def join(
    joined: str,
    engine: EngineClient,
    history: History,
    logs: Path,
    uploads: UploadStore,
    serve: Callable[[Handlers, list[Route]], ASGIApp],
) -> ClusterService:
    """Builds the cluster member and its HTTP applications.

    Args:
        joined: a JSON-encoded `ClusterConfig`.
        engine: the local engine client.
        history: the node's history.
        logs: the process log directory.
        uploads: the upload store.
        serve: builds an ASGI application from handlers and extra routes.
    """
    local = LocalHandlers(engine, history, logs, uploads)
    member = Member(msgspec.json.decode(joined, type=ClusterConfig), engine, uploads)
    local.name = member.name
    handlers = ClusterHandlers(engine, history, logs, uploads, member)
    nodes = NodeHandlers(member)
    inner = serve(
        local, PeerHandlers(member, handlers.ending, handlers.funding, nodes, uploads).routes
    )
    return ClusterService(serve(handlers, nodes.routes), member.run(inner))
