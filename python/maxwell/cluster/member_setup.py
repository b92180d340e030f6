"""Sets up cluster membership in a node's API process."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.cluster.core.config import ClusterConfig
from maxwell.cluster.http.account_home_lookup import HomeNodes
from maxwell.cluster.http.accounts import AccountHandlers
from maxwell.cluster.http.e2b_keys import PeerKeys
from maxwell.cluster.http.forwarding import HomeForwarder
from maxwell.cluster.http.handlers import ClusterHandlers, LocalHandlers
from maxwell.cluster.http.holders import HolderHandlers, route_by_credential
from maxwell.cluster.http.job_request_router import JobLocator
from maxwell.cluster.http.keys.service import ClusterKeys
from maxwell.cluster.http.membership import membership_of
from maxwell.cluster.http.nodes import NodeHandlers
from maxwell.cluster.http.object_owners import ClusterOwners
from maxwell.cluster.http.outages import OutageMiddleware
from maxwell.cluster.http.peer_endpoints import PeerHandlers
from maxwell.cluster.http.prices import PriceRouter
from maxwell.cluster.http.proxy import ProxyClient, ProxyServer
from maxwell.cluster.http.running_jobs import RunningJobRouter
from maxwell.cluster.http.usage import ClusterUsage
from maxwell.cluster.jobs.host import MemberHost
from maxwell.cluster.ledger.replicator import LedgerReplicator
from maxwell.cluster.member import Member
from maxwell.cluster.transport.bundle import load_bundle
from maxwell.node.http.app import App, ClusterService
from maxwell.node.http.grant_auth import GrantAuthMiddleware

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.http.recent_samples import History
    from maxwell.node.storage.uploads import UploadStore


def join(
    config_json: str,
    engine: EngineClient,
    history: History,
    logs: Path,
    uploads: UploadStore,
    host: MemberHost | None = None,
) -> ClusterService:
    """Builds the cluster member and its HTTP applications. `host` defaults to this machine."""
    config = msgspec.json.decode(config_json, type=ClusterConfig)
    host = host or MemberHost()
    host.bundle = load_bundle(config.bundle) if config.bundle else None
    member = Member(config, engine, uploads, host)
    ledger = member.ledger = LedgerReplicator(
        member.reconciler,
        engine,
        member.now_ms,
        member.rows.wake,
    )
    local = LocalHandlers(engine, history, logs, uploads, member)
    handlers = ClusterHandlers(engine, history, logs, uploads, member)
    local.cluster_usage = handlers.cluster_usage = ClusterUsage(member, engine)
    local.batches = handlers.batches = handlers.router.batches
    nodes = NodeHandlers(member)
    homes, proxy = HomeNodes(member, engine), ProxyClient(member)
    locator = JobLocator(member, engine)
    forwarder = HomeForwarder(member, handlers, homes, proxy, uploads, locator=locator)
    accounts = AccountHandlers(member, engine, homes)
    jobs = RunningJobRouter(member, handlers, locator, proxy)
    owners = ClusterOwners(member, logs.parent)
    routers = nodes, forwarder, accounts, jobs, owners, PriceRouter(member, handlers, proxy)
    operator_app = App(handlers, [route for router in routers for route in router.routes])
    local.cluster_app = operator_app
    holder_app = App(HolderHandlers(engine, history, logs, uploads, member))
    proxied = ProxyServer(
        member,
        holder_app=GrantAuthMiddleware(holder_app, owner_only=False),
        operator_app=App(local, [*forwarder.home_routes, *jobs.proxied_routes]),
    )
    peers = PeerHandlers(member, handlers.killer, handlers.funding, nodes)
    keys = PeerKeys(member, logs.parent)
    model_keys = ClusterKeys(member, engine, homes)
    peer_app = App(
        local,
        [
            *peers.routes,
            *handlers.peer_routes,
            *homes.peer_routes,
            *accounts.peer_routes,
            *owners.peer_routes,
            *proxy.peer_routes,
            *proxied.peer_routes,
            *keys.peer_routes,
            *model_keys.peer_routes,
        ],
    )
    app = route_by_credential(
        holder_app=holder_app, operator_app=OutageMiddleware(operator_app, member)
    )
    return ClusterService(
        app,
        member.run(
            peer_app,
            owners=owners.run,
            batches=handlers.router.batches.run,
            keys=model_keys.run,
            ledger=lambda: ledger.run(member.client),
        ),
        forwarder.route_grant,
        keys.open,
        model_keys,
        lambda: membership_of(member).state == "joined",
    )
