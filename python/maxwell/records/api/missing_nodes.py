"""The response header that names the cluster nodes whose data a response lacks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

MISSING_NODES_HEADER: Final = "Maxwell-Missing-Nodes"
ALL_PEERS: Final = "all peers"
"""The header's value if the responding node has no contact with the cluster."""
NAMES_MAX: Final = 50
"""Keeps the header below the 8 KiB that HTTP clients accept."""


def join_names(nodes: Collection[str]) -> str:
    """Returns the header's value for these nodes."""
    more = [f"{len(nodes) - NAMES_MAX} more"] if len(nodes) > NAMES_MAX else []
    return ", ".join(sorted(nodes)[:NAMES_MAX] + more)


def describe_missing(header: str) -> str:
    """Describes the header's value in a clause.

    >>> describe_missing("a, b")
    'nodes a, b are down or not responding'
    """
    if header == ALL_PEERS:
        return "this node has no contact with the cluster"
    subject = f"nodes {header} are" if "," in header else f"node {header} is"
    return f"{subject} down or not responding"
