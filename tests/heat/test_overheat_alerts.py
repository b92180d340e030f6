"""Tests when a relayed alert leaves the queue."""

from random import Random

from maxwell.heat.counters import HeatCounters
from maxwell.heat.gossip_entry import State
from maxwell.heat.overheat_alerts import TAIL, DistressGossip
from maxwell.heat.wire import HEADER_BYTES
from support.heat.helpers import KEYS, signed


def test_alert_of_the_only_peer_leaves_the_queue() -> None:
    gossip = DistressGossip(2, KEYS, Random(2), HeatCounters())
    packet = bytes(HEADER_BYTES) + signed(1, state=State.DISTRESS) + bytes(TAIL.size)
    assert gossip.receive(0, packet, 1)
    assert gossip.tick(200, peers=[1]) == []
    assert not gossip.busy
