"""Sets up cluster membership in a node's API process."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.cluster.core.config import ClusterConfig
from maxwell.cluster.http.handlers import ClusterHandlers, LocalHandlers
from maxwell.cluster.http.nodes import NodeHandlers
from maxwell.cluster.http.peer_endpoints import PeerHandlers
from maxwell.cluster.http.usage import ClusterUsage
from maxwell.cluster.member import Member
from maxwell.daemon.http.app import App, ClusterService

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.daemon.http.engine_client import EngineClient
    from maxwell.daemon.http.recent_samples import History
    from maxwell.daemon.storage.uploads import UploadStore


def join(
    config_json: str,
    engine: EngineClient,
    history: History,
    logs: Path,
    uploads: UploadStore,
) -> ClusterService:
    """Builds the cluster member and its HTTP applications.

    Args:
        config_json: a JSON-encoded `ClusterConfig`.
        engine: the local engine client.
        history: the node's history.
        logs: the process log directory.
        uploads: the upload store.
    """
    local = LocalHandlers(engine, history, logs, uploads)
    member = Member(msgspec.json.decode(config_json, type=ClusterConfig), engine, uploads)
    local.name = member.name
    handlers = ClusterHandlers(engine, history, logs, uploads, member)
    local.cluster_usage = handlers.cluster_usage = ClusterUsage(member, engine)
    nodes = NodeHandlers(member)
    peer_app = App(
        local, PeerHandlers(member, handlers.killer, handlers.funding, nodes, uploads).routes
    )
    return ClusterService(App(handlers, nodes.routes), member.run(peer_app))
