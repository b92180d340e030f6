"""The refusal to work with a live node that is older than the previous release.

A node does not join while such a peer renews its lease (`LeaseManager.awaits_upgrade`). If the peer
starts later, the members stay, because leaving would pause their jobs. They give it no role
(`Ring.outdated`), and refuse the requests that it would have to carry out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.errors import NodeError

if TYPE_CHECKING:
    from maxwell.cluster.core.membership import Ring


def upgrade_advice(ring: Ring) -> str:
    """Names the outdated peers and the remedy; empty if there are none."""
    if not ring.outdated:
        return ""
    return (
        "this release cannot work with Maxwell before 0.6.0, which runs on "
        f"{', '.join(ring.outdated)}; stop all nodes, upgrade them, then start them again"
    )


def outdated_peers_error(ring: Ring) -> NodeError:
    """Returns the error for a request that an outdated peer prevents."""
    return NodeError(
        upgrade_advice(ring),
        code="MX2030",
        hint='see "Upgrade a cluster" in `maxwell docs cluster`; a node that has crashed counts as '
        "running for up to a minute",
    )


def check_not_outdated(ring: Ring, node: str) -> None:
    """Raises `NodeError` (MX2030) if a node is up on an outdated release."""
    if node in ring.outdated:
        raise outdated_peers_error(ring)
