"""API types and request builders for cluster nodes."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias
from urllib.parse import quote

import msgspec

from maxwell.api.models import API
from maxwell.client.requests import ApiRequest

NODES: Final = f"{API}/nodes"
MEMBERSHIP: Final = f"{API}/membership"
STATE_LABELS: Final = {
    "up": "up",
    "draining": "draining",
    "fenced": "dead",
    "left": "left",
    "unknown": "unknown",
}
Outage: TypeAlias = Literal["disconnected", "no_lease", "refused"]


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


class ClusterNode(msgspec.Struct, kw_only=True, frozen=True):
    """A cluster node's status, as returned by the API."""

    name: str
    state: Literal["up", "draining", "fenced", "left", "unknown"] | Outage
    """`fenced` means that the node's lease expired and peers may take over its jobs.

    The API sends only the first four values, because released clients reject any other.
    `maxwell node ls` substitutes the rest if the record is stale.
    """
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
    is_stale: bool = False
    """Whether this is only the last known status, because the cluster is out of reach."""
    accounts_on: str | None = None
    """The node that has taken over this node's accounts."""
    gpus: int = 0
    """The number of cards that the node can assign."""
    free_gpus: int = 0
    problem: str = ""
    """Why the node takes no work until it recovers. Its state is then `draining`, or `fenced`."""

    @classmethod
    def unregistered(cls, name: str) -> ClusterNode:
        """Returns the record of a responding node that the cluster does not list."""
        return cls(
            name=name,
            state="unknown",
            is_here=True,
            cells=0,
            price_ppm=0,
            headroom_mw=0,
            power_mw=0,
            jobs=0,
            heat="",
            temperature_c=None,
            version="",
            has_lease=False,
        )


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


class Drain(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A request to start or cancel draining a node."""

    on: bool = True


def nodes() -> ApiRequest[list[ClusterNode]]:
    """Builds a request to list the cluster's nodes."""
    return ApiRequest("GET", NODES, list[ClusterNode])


def membership() -> ApiRequest[Membership]:
    """Builds a request for a node's contact with its cluster."""
    return ApiRequest("GET", MEMBERSHIP, Membership)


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
