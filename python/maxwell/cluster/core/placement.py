"""Job placement by the power of two choices: the local node or a random peer.

Always choosing the best node would overload it, because all nodes see the same stale metrics. Local
placement needs no messages, so while a local core is free, a job moves only for notably cheaper
energy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from random import Random

    from maxwell.cluster.core.state_schema import NodeRow

JOB_MW = 1_000
"""The assumed power draw of a job until its node's next heartbeat."""
MOVE_COST_RATIO = 1.1
"""The local-to-remote cost ratio at which a job moves despite a free local core."""


def choose_node(
    nodes: Sequence[NodeRow],
    assigned: Mapping[str, int],
    rng: Random,
    local_node: str,
    cores: int = 1,
) -> str:
    """Chooses a node for a job; returns an empty string if there is none.

    Args:
        nodes: the eligible nodes.
        assigned: the number of jobs assigned to each node since its last heartbeat.
        rng: the random generator for sampling nodes.
        local_node: the node making the decision.
        cores: the number of cores that the job requires; 0 for all.
    """
    local = [node for node in nodes if node.name == local_node]
    peers = [node for node in nodes if node.name != local_node]
    eligible = [node for node in peers if node.headroom_mw > JOB_MW * assigned.get(node.name, 0)]
    candidates = local + rng.sample(eligible or peers, min(2 - len(local), len(eligible or peers)))
    if not candidates:
        return ""
    best = min(candidates, key=lambda node: _cost(node, assigned.get(node.name, 0)))
    free_cores = local[0].cells - local[0].jobs - assigned.get(local_node, 0) if local else 0
    if free_cores > 0 and free_cores >= (cores or local[0].cells):
        local_cost, best_cost = (
            _cost(node, assigned.get(node.name, 0))[0] for node in (local[0], best)
        )
        if local_cost < MOVE_COST_RATIO * best_cost:
            return local_node
    return best.name


def has_cheaper_peer(local: NodeRow, peers: Iterable[NodeRow]) -> bool:
    """Returns whether a peer with an unused core has notably cheaper energy, or is cooler."""
    local_cost = _cost(local, 0)[0]
    return any(
        local.heat == "warm" or local_cost >= MOVE_COST_RATIO * _cost(peer, 0)[0]
        for peer in peers
        if peer.state == "up" and peer.heat in ("", "ok") and peer.jobs < peer.cells
    )


def _cost(node: NodeRow, assigned: int) -> tuple[float, float]:
    """Returns a node's sort key: the energy price weighted by load, then jobs per core.

    Most nodes charge the minimum price, so the price alone would not distinguish them.
    """
    headroom_mw = max(1, node.headroom_mw - JOB_MW * assigned)
    price = node.price_ppm * (1 + JOB_MW / headroom_mw)
    return price, (node.jobs + assigned) / max(1, node.cells)
