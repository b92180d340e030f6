"""Tests the reach and cost of gossip and distress propagation."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.heat.counters import HeatCounters
from maxwell.heat.gossip import trimmed_mean
from maxwell.heat.gossip_entry import State
from maxwell.heat.overheat_alerts import QUEUE_MAX, RUMOUR_BYTES, DistressGossip
from maxwell.heat.settings import (
    ENTRIES_PER_MESSAGE,
    FAN_OUT,
    HEARTBEATS_PER_ROUND,
    HOP_LIMIT,
    VIEW_MAX,
)
from maxwell.heat.wire import HEADER_BYTES, PACKET_BYTES_MAX
from maxwell.lab.heat.sim.alarm_propagation import spread_alarm
from support.heat.alarm_rounds import rounds_limit
from support.heat.helpers import KEYS, real_nodes, signed, stand_in_node
from support.heat.memory_network import MemoryNetwork

pytestmark = pytest.mark.slow


@pytest.mark.tier("test")
def test_nodes_with_real_signatures_see_each_other() -> None:
    nodes = real_nodes(12)
    network = MemoryNetwork(nodes)
    network.run_until(8_000)
    for node in nodes:
        assert len(node.plane.table) == 11
        assert node.counters.forged == node.counters.malformed == 0
    sizes = [n.counters.bytes_out / n.counters.packets_out for n in nodes]
    assert max(sizes) <= PACKET_BYTES_MAX


def test_views_are_bounded_and_messages_are_of_constant_size() -> None:
    node = stand_in_node(1, near=tuple(range(2, 8)))
    for start in range(10, 4_000, 8):
        data = bytes(HEADER_BYTES) + b"".join(signed(n) + b"\0\0" for n in range(start, start + 8))
        node.plane.receive(1, data, 8)
    assert len(node.plane.table) <= VIEW_MAX
    messages = node.plane.messages(10, signed(1))
    assert [m[2] for m in messages] == [ENTRIES_PER_MESSAGE] * FAN_OUT + [1] * HEARTBEATS_PER_ROUND
    assert [HEADER_BYTES + len(m[1]) for m in messages] == [744] * 3 + [144] * 3
    assert len({m[0] for m in messages}) == FAN_OUT + HEARTBEATS_PER_ROUND, "duplicate recipient"


def test_silent_neighbour_receives_few_messages() -> None:
    # Three of six neighbours are silent. Over 400 seconds they should receive few messages.
    node = stand_in_node(1, near=tuple(range(2, 8)))
    to_the_dead = to_the_living = 0
    for second in range(1, 401):
        received = [2, 3, 4, *range(20, 60)]
        for start in range(0, len(received), 8):
            part = received[start : start + 8]
            data = bytes(HEADER_BYTES) + b"".join(signed(n, second) + b"\0\0" for n in part)
            node.plane.receive(1_000 * second, data, len(part))
        targets = {m[0] for m in node.plane.messages(1_000 * second, signed(1, second))}
        to_the_dead += len(targets & {5, 6, 7})
        to_the_living += len(targets & {2, 3, 4})
    assert 5 < to_the_dead < 60 < 200 < to_the_living


def test_duplicate_distress_reduces_retransmissions() -> None:
    wire = signed(1, state=State.DISTRESS, wanted_w=200)
    data = bytes(HEADER_BYTES) + wire + bytes(RUMOUR_BYTES - len(wire))
    alarm = signed(2, state=State.ALARM)
    loud = bytes(HEADER_BYTES) + alarm + bytes(RUMOUR_BYTES - len(alarm))
    p = plane(7)
    p.receive(0, data, 1)
    p.receive(0, loud, 1)
    before = {r.entry.node: r.copies for r in p._queue}  # pyright: ignore[reportPrivateUsage]
    for _ in range(2):
        p.receive(10, data, 1)
        p.receive(10, loud, 1)
    after = {r.entry.node: r.copies for r in p._queue}  # pyright: ignore[reportPrivateUsage]
    assert after[1] == before[1] - 2
    assert after[2] == before[2]


@given(st.lists(st.floats(0, 2), min_size=8, max_size=48), st.floats(-1e9, 1e9))
def test_trimmed_mean_resists_one_outlier(values: list[float], lie: float) -> None:
    honest = trimmed_mean(values, 0.25)
    lied = trimmed_mean([*values, lie], 0.25)
    assert honest is not None
    assert lied is not None
    assert min(values) - 1e-12 <= lied <= max(values) + 1e-12


@pytest.mark.parametrize(("nodes", "seeds"), [(10, 20), (100, 4)])
@pytest.mark.parametrize("lossy", [False, True])
def test_alarm_reaches_99_percent_within_round_limit(nodes: int, seeds: int, lossy: bool) -> None:
    limit = rounds_limit(nodes, lossy=lossy)
    for seed in range(seeds):
        spread = spread_alarm(nodes, seed, loss=0.3 * lossy, dead=0.1 * lossy)
        assert spread.rounds99 is not None
        assert spread.rounds99 <= limit, (seed, spread)


@pytest.mark.parametrize(("nodes", "seeds"), [(1_000, 20), (10_000, 2)])
@pytest.mark.parametrize("lossy", [False, True])
def test_an_alarm_spreads_in_large_clusters(nodes: int, seeds: int, lossy: bool) -> None:
    limit = rounds_limit(nodes, lossy=lossy)
    for seed in range(seeds):
        spread = spread_alarm(nodes, seed, loss=0.3 * lossy, dead=0.1 * lossy)
        assert spread.rounds99 is not None
        assert spread.rounds99 <= limit, (seed, spread)


def test_round_limits_match_targets() -> None:
    assert [rounds_limit(n, lossy=False) for n in (10, 1_000, 10_000)] == [4, 8, 10]
    assert [rounds_limit(n, lossy=True) for n in (10, 1_000, 10_000)] == [6, 11, 13]


def plane(node: int, nodes: int = 1_000) -> DistressGossip:
    p = DistressGossip(node, KEYS, Random(node), HeatCounters())
    p.nodes = nodes
    return p


def test_a_distress_stops_after_four_hops() -> None:
    wire = signed(1, state=State.DISTRESS, wanted_w=200)
    source = plane(1)
    assert source.start(0, wire, 20.0)
    hops = 0
    current = source
    for hop in range(1, 10):
        sent = current.tick(hop * 200, list(range(100 * hop, 100 * hop + 40)))
        if not sent:
            break
        current = plane(sent[0][0])
        news = current.receive(hop * 200, bytes(HEADER_BYTES) + sent[0][1], sent[0][2])
        assert len(news) == 1
        hops = hop
    assert hops == HOP_LIMIT


def test_distress_is_rate_limited_per_node() -> None:
    p = plane(7)
    for seq, at, received in ((1, 0, 1), (2, 30_000, 0), (3, 61_000, 1)):
        wire = signed(1, seq, state=State.DISTRESS)
        data = bytes(HEADER_BYTES) + wire + bytes(RUMOUR_BYTES - len(wire))
        assert len(p.receive(at, data, 1)) == received, seq


def test_the_queue_keeps_the_sixteen_most_urgent() -> None:
    p = plane(7)
    for node in range(1, 40):
        wire = signed(node, state=State.DISTRESS)
        tail = b"\0\0" + (1_000 - node).to_bytes(2, "little") + b"\0\0"
        p.receive(0, bytes(HEADER_BYTES) + wire + tail, 1)
    queue = p._queue  # pyright: ignore[reportPrivateUsage]
    assert len(queue) == QUEUE_MAX
    assert {r.entry.node for r in queue} == set(range(24, 40))
