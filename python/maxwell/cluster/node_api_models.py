"""API types and request builders for cluster nodes."""

from __future__ import annotations

from typing import Final, Literal
from urllib.parse import quote

import msgspec

from maxwell.api.models import API
from maxwell.client.requests import ApiRequest

NODES: Final = f"{API}/nodes"


class ClusterNode(msgspec.Struct, kw_only=True, frozen=True):
    """A cluster node's status, as returned by the API."""

    name: str
    state: Literal["up", "draining", "fenced", "left"]
    """`fenced` means that the node's lease expired and peers may take over its jobs."""
    is_here: bool
    """Whether this node served the request."""
    cells: int
    price_ppm: int
    """The node's price per joule."""
    headroom_mw: int
    """The node's spare power capacity."""
    power_mw: int
    jobs: int
    heat: str
    """The thermal state, such as `ok`, `warm` or `distress`; empty without a sensor."""
    temperature_c: float | None
    version: str
    """The node's Maxwell version. A node older than 0.2.0 may omit it just after it starts."""
    evacuation_price_ppm: int | None = None
    """The lowered price for jobs from an overheated peer, while the node offers or charges it."""
    runs_vms: bool = False
    has_lease: bool | None = None
    """Whether the node that served the request is in contact with the cluster; None for others."""


class StandaloneNode(msgspec.Struct, kw_only=True, frozen=True):
    """The fields of `ClusterNode` that `maxwell node ls` prints for a node outside a cluster."""

    name: str = "standalone"
    state: Literal["up"] = "up"
    is_here: bool = True
    cells: int
    price_ppm: int
    power_mw: int
    jobs: int
    version: str


class Drain(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A request to start or cancel draining a node."""

    on: bool = True


def nodes() -> ApiRequest[list[ClusterNode]]:
    """Builds a request to list the cluster's nodes."""
    return ApiRequest("GET", NODES, list[ClusterNode])


def drain(name: str, *, on: bool) -> ApiRequest[ClusterNode]:
    """Builds a request to start or cancel draining a node."""
    return ApiRequest(
        "POST", f"{NODES}/{name}/drain", ClusterNode, msgspec.json.encode(Drain(on=on))
    )


def remove(name: str) -> ApiRequest[ClusterNode]:
    """Builds a request to remove a node that is down from the cluster."""
    return ApiRequest("DELETE", f"{NODES}/{quote(name, safe='')}", ClusterNode)


def fail_fan(name: str) -> ApiRequest[str]:
    """Builds a request to simulate a fan failure."""
    return ApiRequest("POST", f"{NODES}/{name}/fan", str)
