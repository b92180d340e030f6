"""Sets up cluster membership in a node's API process."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from maxwell.cluster.handlers import ClusterHandlers, LocalHandlers
from maxwell.cluster.inner import Inner
from maxwell.cluster.member import Joined, Member
from maxwell.cluster.nodes import Nodes

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from pathlib import Path

    from starlette.routing import Route
    from starlette.types import ASGIApp

    from maxwell.serve.http.engine import Engine
    from maxwell.serve.http.handlers import Handlers
    from maxwell.serve.http.history import History
    from maxwell.serve.uploads import Uploads


class Part(NamedTuple):
    """The application and background task of a cluster-enabled API process."""

    app: ASGIApp
    """Serves client requests."""
    run: Coroutine[None, None, None]
    """The membership task, which must run until shutdown."""


def join(
    joined: str,
    engine: Engine,
    history: History,
    logs: Path,
    uploads: Uploads,
    serve: Callable[[Handlers, list[Route]], ASGIApp],
) -> Part:
    """Builds the cluster member and its HTTP applications.

    Args:
        joined: a JSON-encoded `Joined`.
        engine: the local engine client.
        history: the node's history.
        logs: the process log directory.
        uploads: the upload store.
        serve: builds an ASGI application from handlers and extra routes.
    """
    local = LocalHandlers(engine, history, logs, uploads)
    member = Member(msgspec.json.decode(joined, type=Joined), engine, uploads)
    local.name = member.name
    handlers = ClusterHandlers(engine, history, logs, uploads, member)
    nodes = Nodes(member)
    inner = serve(local, Inner(member, handlers.ending, handlers.funding, nodes, uploads).routes)
    return Part(serve(handlers, nodes.routes), member.run(inner))
