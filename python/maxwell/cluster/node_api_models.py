"""API types and request builders for cluster nodes."""

from __future__ import annotations

from typing import Final, Literal
from urllib.parse import quote

import msgspec

from maxwell.client.cluster_nodes import NODES as NODES
from maxwell.client.cluster_nodes import ClusterNode as ClusterNode
from maxwell.client.cluster_nodes import Drain as Drain
from maxwell.client.cluster_nodes import Outage as Outage
from maxwell.client.cluster_nodes import drain as drain
from maxwell.client.cluster_nodes import nodes as nodes
from maxwell.client.requests import ApiRequest
from maxwell.records.api.models import API

MEMBERSHIP: Final = f"{API}/membership"
STATE_LABELS: Final = {
    "up": "up",
    "draining": "draining",
    "fenced": "dead",
    "left": "left",
    "unknown": "unknown",
}


class Membership(msgspec.Struct, kw_only=True, frozen=True):
    """The contact of the responding node with its cluster."""

    name: str
    state: Literal["joined"] | Outage
    reason: str
    """The outage in words; empty if the node has joined."""
    is_connected: bool
    has_lease: bool
    missing_nodes: list[str]
    """The nodes that are down and whose accounts have not been taken over."""
    warnings: list[str] = []
    """Why the node cannot join, or the NATS settings that put the cluster's records at risk."""


class StandaloneNode(msgspec.Struct, kw_only=True, frozen=True):
    """The fields of `ClusterNode` that `maxwell node ls` prints for a node outside a cluster."""

    name: str = "standalone"
    state: Literal["up"] = "up"
    is_here: bool = True
    cells: int
    gpus: int = 0
    free_gpus: int = 0
    price_ppm: int
    power_mw: int
    jobs: int
    version: str
    problem: str = ""


def membership() -> ApiRequest[Membership]:
    return ApiRequest("GET", MEMBERSHIP, Membership)


def remove(name: str) -> ApiRequest[ClusterNode]:
    """Builds a request to remove a node that is down from the cluster."""
    return ApiRequest("DELETE", f"{NODES}/{quote(name, safe='')}", ClusterNode)


def fail_fan(name: str) -> ApiRequest[str]:
    return ApiRequest("POST", f"{NODES}/{name}/fan", str)
