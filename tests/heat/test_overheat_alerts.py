"""Tests when a relayed alert leaves the queue, and which peers receive it."""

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


def test_alarm_goes_to_peers_that_have_joined_since_the_last_alert() -> None:
    gossip = DistressGossip(1, KEYS, Random(1), HeatCounters())
    own_side, other_side = range(100, 140), range(200, 240)
    assert gossip.start(0, signed(1, state=State.DISTRESS), 20.0)
    assert gossip.tick(0, peers=own_side)
    assert not gossip.busy

    # The network partition has healed.
    assert gossip.start(1_000, signed(1, 2, state=State.ALARM), 0.0)
    sent = gossip.tick(1_000, peers=[*own_side, *other_side])
    assert any(peer in other_side for peer, _, _ in sent)
