"""Tells broken nodes from unlucky ones, in seeded batches that solve 30% of their tasks."""

from random import Random

import pytest

from maxwell.batch.core.node_tallies import avoided_nodes, count_job


def run(seed, *, is_early, broken="", tasks=300):
    """Returns the tallies, and the share of the batch during which a healthy node was avoided."""
    rng, tallies, wronged = Random(seed), {}, 0
    for _ in range(tasks):
        avoided = avoided_nodes(tallies)
        wronged += any(node != broken for node in avoided)
        node = rng.choice([name for name in "abc" if name not in avoided] or "abc")
        count_job(tallies, node, failed=node == broken or rng.random() > 0.3, is_early=is_early)
    return tallies, wronged / tasks


@pytest.mark.parametrize(("is_early", "share_max"), [(False, 0.005), (True, 0.03)])
def test_healthy_nodes_stay_in_use(is_early, share_max):
    assert sum(run(seed, is_early=is_early)[1] for seed in range(30)) / 30 < share_max


def test_node_that_works_but_never_succeeds_is_avoided():
    assert all(run(seed, is_early=False, broken="c")[0]["c"].ended < 60 for seed in range(10))


def test_avoided_node_gets_another_chance():
    tallies = {}
    for node in "ccc" + "a" * 63:
        count_job(tallies, node, failed=node == "c", is_early=True)
    assert avoided_nodes(tallies) == {"c": 3}
    count_job(tallies, "a", failed=False, is_early=True)
    assert avoided_nodes(tallies) == {}
