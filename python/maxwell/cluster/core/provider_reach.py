"""Tells from the nodes' test connections (*probes*) whether a node or a provider is at fault."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.cluster.core.state_schema import Endpoint, JobRow, NodeRow, ProviderProbe


def caller_of(row: JobRow) -> str:
    """Returns a job's name in `ProviderProbe.callers`."""
    return row.batch or row.name


def probe_of(node: NodeRow, endpoint: Endpoint) -> ProviderProbe | None:
    """Returns a node's latest result for an endpoint, if it has one."""
    return next((probe for probe in node.probes if probe.endpoint == endpoint), None)


def reaches(node: NodeRow, endpoint: Endpoint) -> bool:
    """Returns whether a node takes jobs, and has shown that it can connect to an endpoint."""
    probe = probe_of(node, endpoint)
    return node.state == "up" and probe is not None and not probe.error


def is_cut_off(row: JobRow, node: NodeRow, nodes: Collection[NodeRow]) -> bool:
    """Returns whether a job needs an endpoint that a node cannot reach, while another can."""
    if not node.probes:
        return False
    failed = _needed_failures(row, node, nodes)
    return any(reaches(other, probe.endpoint) for probe in failed for other in nodes)


def describe_failures(row: JobRow, nodes: Collection[NodeRow]) -> str:
    """Names the nodes that cannot reach a job's provider, one per line."""
    return "".join(
        f"Node {node.name} cannot reach {probe.endpoint}: {probe.error}.\n"
        for node in nodes
        if node.is_up
        for probe in _needed_failures(row, node, nodes)
    )


def _needed_failures(row: JobRow, node: NodeRow, nodes: Collection[NodeRow]) -> list[ProviderProbe]:
    """Returns a node's failed probes of the endpoints that a job needs.

    A job may use any of its `providers`. While one of them works, only a failed call shows which.
    """
    failed = [probe for probe in node.probes if probe.error]
    own = {probe.endpoint.provider: probe for probe in failed if not probe.endpoint.origin}
    if row.providers and all(name in own for name in row.providers):
        return [own[name] for name in row.providers]
    return [probe for probe in failed if _has_called(row, probe.endpoint, nodes)]


def _has_called(row: JobRow, endpoint: Endpoint, nodes: Collection[NodeRow]) -> bool:
    probes = (probe_of(node, endpoint) for node in nodes if node.is_up)
    return any(probe is not None and caller_of(row) in probe.callers for probe in probes)
