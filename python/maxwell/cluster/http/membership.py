"""Describes a node's contact with its cluster, for the API and for Prometheus."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from nats.errors import Error as NatsError

from maxwell.cluster.core.outdated_peers import upgrade_advice
from maxwell.cluster.node_api_models import STATE_LABELS, Membership
from maxwell.errors import MaxwellError
from maxwell.util.prometheus import metric_lines

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.cluster.member import Member

LOAD_TIMEOUT_S: Final = 5.0
"""Maximum wait for the latest heartbeats. A frozen NATS server keeps its connections open."""


def membership_of(member: Member) -> Membership:
    """Returns a node's status without contacting NATS or the engine, which may both be down."""
    reconciler = member.reconciler
    is_connected = hasattr(member, "client") and member.client.is_connected
    has_lease = reconciler.has_lease(member.now_ms())
    advice = upgrade_advice(reconciler.membership.ring)
    state, reason = "joined", ""
    if reconciler.leases.has_name_conflict:
        state = "refused"
        reason = "cannot join the cluster: another node has its name or a copy of its state"
        if member.is_awaiting_lease:
            reason = "is waiting for its earlier lease to expire"
    elif reconciler.leases.awaits_upgrade:
        state, reason = "refused", f"cannot join the cluster: {advice}"
    elif not is_connected:
        state, reason = "disconnected", "has no connection to NATS"
    elif not has_lease:
        state, reason = "no_lease", f"has no lease: {member.join_progress.step}"
    if reason and member.nats_warnings.outage:
        reason += f" ({member.nats_warnings.outage})"
    if reason and not has_lease and reconciler.attempts:
        reason += "; its cluster jobs are paused"
    warnings = list(member.nats_warnings.current)
    if advice and state != "refused":
        warnings.append(advice)
    return Membership(
        name=member.name,
        state=state,
        reason=reason and f"node {member.name} {reason}",
        is_connected=is_connected,
        has_lease=has_lease,
        warnings=warnings,
        missing_nodes=sorted(
            name
            for name, row in reconciler.members.items()
            if not row.is_up and name != member.name and reconciler.holder_of(name) == name
        ),
    )


async def current_nodes(member: Member) -> dict[str, NodeRow] | None:
    """Returns the latest heartbeat of every member, or None without contact with the cluster."""
    if membership_of(member).state == "joined":
        with suppress(TimeoutError, NatsError, MaxwellError):
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                return await member.rows.load_nodes()
    return None


def cluster_metrics_text(member: Member) -> str:
    """Renders the metrics that only a cluster node has."""
    status, reconciler = membership_of(member), member.reconciler
    states = Counter(
        row.state if status.state == "joined" else "unknown" for row in reconciler.members.values()
    )
    homes = {member.name, *reconciler.metrics.adopted} if member.is_connected else set[str]()
    gauges = {
        "connected": ("Whether the node is connected to NATS", status.is_connected),
        "lease_held": ("Whether the node may run cluster jobs", status.has_lease),
        "missing_members": (
            "Nodes that are down and whose accounts have not been taken over",
            len(status.missing_nodes),
        ),
        "waiting_jobs": (
            "Jobs of this node's accounts that wait for a node, excluding those queued in a batch",
            sum(r.state == "waiting" and r.home in homes for r in reconciler.unsettled.values()),
        ),
    }
    samples = [({"state": label}, str(states[state])) for state, label in STATE_LABELS.items()]
    lines = metric_lines("maxwell_cluster_members", "gauge", "Cluster nodes by state", samples)
    problems = [
        ({"member": row.name, "reason": row.problem}, "1")
        for row in reconciler.members.values()
        if row.problem
    ]
    text = "Nodes that take no work until they recover, with the reason"
    lines += metric_lines("maxwell_cluster_member_problem_info", "gauge", text, problems)
    for name, (text, value) in gauges.items():
        lines += metric_lines(f"maxwell_cluster_{name}", "gauge", text, [({}, f"{value:d}")])
    return "\n".join(lines) + "\n"
