"""A job that needs GPUs runs only where they are free, and holds up no other kind of job."""

import pytest
from msgspec.structs import replace

from maxwell.cluster.core.capacity import ProcessLoad
from maxwell.cluster.core.job_queue import STALL_MS
from maxwell.cluster.core.state_schema import LEASE_MS
from support.cluster.quiet_model import GIB, Quiet
from support.cluster.simulation import Node, Simulation


def with_cards(*counts):
    cluster = Quiet(len(counts))
    for node, count in zip(cluster.nodes, counts, strict=True):
        node.core.metrics = replace(node.core.metrics, gpus=count)
    cluster.wait()
    return cluster


def test_jobs_get_cards_in_order():
    cluster = with_cards(0, 2)
    cluster.add("first", gpus=1)
    cluster.add("pair", gpus=2)
    cluster.add("last", gpus=1, is_urgent=True)
    cluster.add("x", "y", "z")
    cluster.wait(2 * STALL_MS)
    assert cluster.running.keys() == {"first", "x", "y", "z"}
    for done, following in (("first", "pair"), ("pair", "last")):
        cluster.finish(done)
        assert cluster.running.keys() == {following, "x", "y", "z"}
        assert cluster.running[following] == "n1"


def test_job_keeps_its_seniority_after_its_node_fails():
    cluster = with_cards(0, 1, 1)
    cluster.add("x", "y", gpus=1, restart="lost", made_at="2026-01-01T00:00:00+00:00")
    cluster.add("newer", gpus=1, made_at="2026-01-01T00:00:01+00:00")
    cluster.nodes[int(cluster.running["x"][1:])].kill()
    cluster.wait(2 * LEASE_MS)
    cluster.finish("y")
    assert [*cluster.running] == ["x"]


def test_job_gets_past_any_number_of_nodes_without_free_memory():
    cluster = with_cards(1, 1, 1)
    for node in cluster.nodes[:2]:
        node.core.capacity.on_sample({}, 0)
    cluster.add("a", gpus=1)
    cluster.wait()
    assert cluster.running == {"a": "n2"}


def test_job_that_is_paused_before_its_start_takes_no_card():
    cluster = with_cards(0, 1)
    cluster.add("paused", gpus=1, is_paused=True)
    cluster.add("next", gpus=1)
    assert [*cluster.running] == ["next"]


def test_cards_of_pinned_jobs_and_other_runs_are_not_free():
    cluster = with_cards(3, 0)
    capacity = cluster.nodes[0].core.capacity
    capacity.busy_gpus = 1
    capacity.on_sample({"pinned": ProcessLoad(9, is_idle=True, memory_bytes=0, gpus=1)}, 4 * GIB)
    cluster.wait()
    assert cluster.nodes[1].core.nodes["n0"].free_gpus == 1
    cluster.add("a", "b", gpus=1)
    assert len(cluster.started) == 1


def test_cards_are_found_beyond_the_watched_peers():
    cluster = with_cards(*[0] * 9, 1)
    assert "n9" not in cluster.nodes[0].core.group
    cluster.add("a", gpus=1)
    assert cluster.running == {"a": "n9"}


@pytest.mark.parametrize("cause", ["drain", "heat", "failure"])
def test_job_moves_only_to_a_free_card(cause):
    cluster = with_cards(0, 1, 1)
    cluster.add("a", "b", gpus=1, restart="lost")
    before = cluster.running
    source = cluster.nodes[int(before["a"][1:])]

    def push():
        if cause == "drain":
            source.core.leases.is_draining = True
        elif cause == "heat":
            source.core.migrate("a", "n0")
        else:
            source.kill()
        cluster.wait(2 * LEASE_MS)

    push()
    assert cluster.running == ({"b": before["b"]} if cause == "failure" else before)
    assert len(cluster.started) == 2
    cluster.finish("b")
    push()
    assert cluster.running == {"a": before["b"]}


class GpuNode(Node):
    def boot(self):
        super().boot()
        self.core.metrics = replace(self.core.metrics, gpus=int(self.name[1:]))


class GpuSimulation(Simulation):
    node_class = GpuNode

    def new_job(self, name, home):
        return replace(super().new_job(name, home), gpus=self.rng.randrange(3))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_every_job_ends_despite_faults(seed):
    cluster = GpuSimulation(seed)
    cluster.schedule_faults(200_000)
    cluster.run(1_000_000)
    assert set(cluster.states().values()) == {"ended"}
