"""The status of cluster nodes, and the requests that list and drain them."""

from __future__ import annotations

from typing import Final, Literal
from urllib.parse import quote

import msgspec

from maxwell.client.requests import ApiRequest
from maxwell.records.api.models import API

NODES: Final = f"{API}/nodes"
type Outage = Literal["disconnected", "no_lease", "refused"]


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
    """The node's Maxwell version."""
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
    drain_deadline: str = ""
    """Until when a drain waits for running jobs, in UTC, ISO 8601; empty if it does not."""
    unreachable_providers: dict[str, str] = {}
    """The connection error for each model provider that the node cannot reach."""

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


class Drain(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to start or cancel draining a node."""

    on: bool = True
    deadline: str | None = None
    """How long running jobs may stay, such as `2h`."""


def nodes() -> ApiRequest[list[ClusterNode]]:
    """Builds a request to list the cluster's nodes."""
    return ApiRequest("GET", NODES, list[ClusterNode])


def drain(name: str, *, on: bool, deadline: str | None = None) -> ApiRequest[ClusterNode]:
    """Builds a request to start or cancel draining a node."""
    body = msgspec.json.encode(Drain(on=on, deadline=deadline))
    return ApiRequest("POST", f"{NODES}/{quote(name, safe='')}/drain", ClusterNode, body)
