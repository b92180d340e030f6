"""A node takes a queued job only when it has room, and nothing waits forever.

These cases need uneven memory, heat, prices or many nodes, or set the reconciler's state directly.
The others are in `tests/simulation/test_queue.py`.
"""

import pytest
from msgspec.structs import replace

from maxwell.cluster.core.capacity import ProcessLoad
from maxwell.cluster.core.job_queue import STALL_MS
from maxwell.cluster.core.membership import GROUP_SIZE
from maxwell.cluster.core.state_schema import LEASE_MS
from maxwell.records.exit_policy import ExitFacts
from support.cluster.quiet_model import GIB, Quiet


def test_large_job_goes_to_the_node_that_has_its_memory():
    cluster = Quiet(3)
    cluster.nodes[2].core.metrics = replace(cluster.nodes[2].core.metrics, memory_bytes=16 * GIB)
    cluster.wait()
    cluster.add("a", memory_bytes=8 * GIB)
    cluster.add("larger-than-all", memory_bytes=64 * GIB)
    assert cluster.running["a"] == "n2" != cluster.running["larger-than-all"]


def test_power_of_exited_jobs_sends_no_job_to_the_queue():
    cluster = Quiet()
    home = cluster.nodes[0].core
    home.capacity.idle_headroom_mw = 9_000
    home.metrics = replace(home.metrics, headroom_mw=0)
    cluster.add("first")
    assert cluster.running == {"first": "n0"}
    assert not home.assignment.is_preferred(), "a running job may draw that power"
    cluster.finish("first")
    assert home.assignment.is_preferred()
    home.metrics = replace(home.metrics, price_ppm=10_000_000)
    assert not home.assignment.is_preferred()


def test_endless_jobs_do_not_keep_others_out_of_the_auction():
    cluster = Quiet(1)
    cluster.add("a-1", "a-2", "a-3", batch="a")
    cluster.add("patient")
    cluster.add("urgent", is_urgent=True)
    assert [*cluster.running] == ["a-1", "a-2", "urgent"]
    cluster.wait(4 * STALL_MS)
    assert [*cluster.running] == ["a-1", "a-2", "urgent", "patient"]


def test_returned_home_node_claims_nothing_until_it_has_its_accounts():
    cluster, held = Quiet(1), []
    cluster.nodes[0].core.assignment.holds_accounts = lambda: bool(held)
    cluster.add("a")
    assert cluster.running == {}
    held.append("n0")
    cluster.wait()
    assert cluster.running == {"a": "n0"}


@pytest.mark.parametrize(("agent_bytes", "large_jobs"), [(1 << 20, 1), (3 * GIB, 0)])
def test_jobs_that_lack_memory_do_not_block_a_node(agent_bytes, large_jobs):
    cluster = Quiet(1)
    core = cluster.nodes[0].core
    cluster.add("agent")
    load = ProcessLoad(core.attempts["agent"].pid, is_idle=True, memory_bytes=agent_bytes)
    core.capacity.on_sample({"agent": load}, 4 * GIB - agent_bytes)
    cluster.add("big-1", "big-2", "big-3", batch="big", memory_bytes=4 * GIB)
    cluster.add("tiny")
    assert "tiny" in cluster.running
    assert len(cluster.running) == 2 + large_jobs


@pytest.mark.parametrize("batch", ["", "j"])
def test_retry_waits_for_the_reservation_that_lets_it_leave_its_home_node(batch):
    cluster = Quiet()
    core = cluster.nodes[0].core
    cluster.add("j", restart="on-failure", retries=5, batch=batch)
    core.amend("j", "j", lambda row: replace(row, grants=()))
    cluster.wait()
    cluster.finish("j", exited=ExitFacts("finished", "exited", 1))
    core.amend("j", "j", lambda row: replace(row, grants=("new",)))
    cluster.wait()
    assert [node for _, _, node, _ in cluster.started] == ["n0", "n1"]


def test_lost_queue_message_is_replaced():
    cluster = Quiet(1)
    cluster.add(*"abc")
    assert len(cluster.queue) == 1
    cluster.queue.clear()
    cluster.finish("a")
    assert [*cluster.running] == ["b", "c"]


@pytest.mark.parametrize(
    ("change", "mode"),
    [
        ({}, "wait"),
        ({"price_ppm": 2_000_000}, "poll"),
        ({"heat": "warm"}, "poll"),
        ({"heat": "distress"}, None),
    ],
)
def test_cheap_and_cool_nodes_get_jobs_first(change, mode):
    node = Quiet().nodes[0]
    node.core.metrics = replace(node.core.metrics, **change)
    assert node.core.queue.pull_mode(node.now) == mode


def test_jobs_survive_the_loss_of_more_neighbours_than_a_node_watches():
    cluster = Quiet(2 * GROUP_SIZE + 4)
    cluster.add(*"abcdefgh", restart="lost")
    lost, survivors = cluster.nodes[: GROUP_SIZE + 2], cluster.nodes[GROUP_SIZE + 2 :]
    assert all(len(node.core.jobs) <= 2 for node in survivors)
    for node in lost:
        node.kill()
    cluster.wait(3 * LEASE_MS)
    assert sorted(cluster.running) == [*"abcdefgh"]
    assert all(
        node.core.membership.ring.up == sorted(n.name for n in survivors) for node in survivors
    )
