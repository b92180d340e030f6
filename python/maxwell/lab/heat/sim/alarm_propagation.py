"""Measures zone alarm propagation without a thermal model or pricing.

In each 200 ms round, every informed node sends the alarm to three peers. Uses the production
`DistressGossip` and scales to about 10,000 nodes.
"""

from __future__ import annotations

from random import Random
from struct import Struct
from typing import Final, NamedTuple

from maxwell.heat.counters import HeatCounters
from maxwell.heat.gossip_entry import State, make_entry
from maxwell.heat.overheat_alerts import DistressGossip
from maxwell.heat.settings import DISTRESS_TICK_MS, VIEW_RANDOM_MAX
from maxwell.heat.signing import StandInKeys
from maxwell.heat.wire import HEADER_BYTES

ROUNDS_MAX: Final = 60
_HEADER: Final = Struct(f"{HEADER_BYTES}x").pack()


class Spread(NamedTuple):
    """Propagation statistics for one alarm."""

    rounds99: int | None
    rounds_all: int | None
    copies_per_node: float
    informed_ratio: float


def spread_alarm(nodes: int, seed: int, *, loss: float = 0.0, dead: float = 0.0) -> Spread:
    """Raises an alarm and counts the rounds until it reaches 99 % of live nodes.

    Args:
        loss: fraction of packets dropped.
        dead: fraction of nodes that are dead but are still listed as peers by other nodes.
    """
    rng = Random(f"spread/{nodes}/{seed}")  # noqa: S311
    keys = StandInKeys(b"spread")
    planes: list[DistressGossip] = []  # Each node's gossip state.
    views: list[list[int]] = []  # The peers that each node knows.
    for i in range(nodes):
        plane = DistressGossip(i, keys, Random(rng.random()), HeatCounters())  # noqa: S311
        plane.nodes = nodes
        planes.append(plane)
        size = min(VIEW_RANDOM_MAX, nodes - 1)
        views.append([j if j < i else j + 1 for j in rng.sample(range(nodes - 1), size)])
    dead_nodes = set(rng.sample(range(1, nodes), round(dead * nodes))) if dead else set[int]()
    body = make_entry(
        state=State.ALARM, zone=1, node=0, boot=1, seq=1, t_ms=0, t_c=80, t_hat_c=80, t_in_c=22,
        power_w=200, meter_w=200, headroom_w=0, ln_price=0, resistance_k_per_w=0.2, wanted_w=0,
        offer_w=0, prev=0,
    ).pack()  # fmt: skip
    planes[0].start(0, body + keys.sign_as(0, body), 0.0)
    informed = {0}
    live_count = nodes - len(dead_nodes)
    rounds99 = rounds_all = None
    copies = 0
    for done in range(1, ROUNDS_MAX + 1):
        now = done * DISTRESS_TICK_MS
        busy = [i for i in informed if planes[i].busy]
        if not busy:
            break
        for i in sorted(busy):
            for to, payload, count in planes[i].tick(now, views[i]):
                copies += 1
                if to in dead_nodes or rng.random() < loss:
                    continue
                if planes[to].receive(now, _HEADER + payload, count):
                    informed.add(to)
        if rounds99 is None and len(informed) >= 0.99 * live_count:
            rounds99 = done
        if len(informed) == live_count:
            rounds_all = done
            break
    return Spread(rounds99, rounds_all, copies / nodes, len(informed) / live_count)
