"""The discount that a node gives to jobs evacuated from an overheated peer.

An auction cannot sell below cost, because every microjoule burns one credit. The executing node
therefore charges its own `default` account in full, as for any remote job, and deducts the discount
from the bill that it sends to the job's home node. Both ledgers stay balanced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cluster.core.state_schema import OVERHEATED, AttemptCost
from maxwell.units import PPM

if TYPE_CHECKING:
    from maxwell.cluster.core.reconciler import Reconciler
    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.records.api.models import Process


def discount_credits(energy_uj: int, paid_credits: int, discount_ppm: int) -> int:
    """Returns the credits that a node waives, rounded down in the node's favour.

    >>> discount_credits(1_000, 1_200, 393_469), discount_credits(1_000, 100, 393_469)
    (393, 100)
    """
    return min(paid_credits, energy_uj * discount_ppm // PPM)


def net_cost(process: Process, discount_ppm: int) -> AttemptCost:
    """Returns the cost of an attempt to the paying account."""
    discount = discount_credits(process.energy_uj, process.paid_credits, discount_ppm)
    paid = process.paid_credits - discount
    return AttemptCost(
        process.energy_uj,
        paid,
        process.earned_credits,
        discount,
        process.bits_q32,
        process.preload_bill,
    )


def evacuation_price_ppm(node: NodeRow, cluster: Reconciler) -> int | None:
    """Returns a node's price for evacuated jobs, or None if no such job runs or may arrive."""
    if not (node.is_up and node.discount_ppm):
        return None
    has_hot_peer = any(peer.is_up and peer.heat in OVERHEATED for peer in cluster.nodes.values())
    is_offered = has_hot_peer and node.state == "up" and node.heat not in OVERHEATED
    return node.price_ppm - node.discount_ppm if is_offered or node.has_evacuees else None
