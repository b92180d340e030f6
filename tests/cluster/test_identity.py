"""Only one running copy of a node holds its lease."""

from random import Random

import pytest
from msgspec.structs import replace

from maxwell.cluster.core.actions import Start, WriteJob, WriteNode
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import LEASE_MS, MARGIN_MS, JobRow


def heartbeat(node, revision, now_ms):
    """Stores a node's next heartbeat, and returns its row."""
    for action in node.reconcile(now_ms):
        if isinstance(action, WriteNode):
            node.on_write_result(action, revision, now_ms)
            return action.row
    return None


def test_restarted_node_rejoins_at_once_and_a_rebooted_one_after_its_lease():
    row = heartbeat(Reconciler("a", "id", rng=Random(1), instance="boot"), 1, 0)
    for instance, expected_ms in (("boot", 0), ("next boot", LEASE_MS + MARGIN_MS + 500)):
        node = Reconciler("a", "id", rng=Random(2), instance=instance)
        node.on_node_update(row, 1, 0)
        assert next(ms for ms in range(0, 60_000, 500) if heartbeat(node, 2, ms)) == expected_ms
        assert node.has_lease(expected_ms)


def test_copy_of_a_running_machine_notices_the_other_heartbeats():
    """Both copies of a VM snapshot have the same boot ID, but not the same random numbers."""
    node = Reconciler("a", "id", rng=Random(1), instance="boot")
    row = heartbeat(node, 1, 0)
    node.on_node_update(replace(row, beat=row.beat + 1), 2, 1)
    assert not node.has_lease(1)
    node.on_node_update(replace(row, state="left"), 3, 2)
    assert node.leases.has_name_conflict


@pytest.mark.parametrize("state", ["reserved", "running"])
def test_replacement_node_does_not_repeat_an_attempt_of_its_namesake(state):
    old = heartbeat(Reconciler("a", "old", rng=Random(1)), 1, 0)
    node = Reconciler("a", "new", rng=Random(2))
    node.on_node_update(replace(old, state="fenced"), 2, 0)
    row = JobRow(name="j", id="j", home="a", work="{}", state=state, node="a", epoch=1, fence=1)
    node.on_job_update("j", row, 3, 0)
    for step in range(4, 10):
        for action in node.reconcile(step * 1_000):
            assert not isinstance(action, Start)
            if isinstance(action, WriteNode | WriteJob):
                node.on_write_result(action, step, step * 1_000)
    assert node.jobs["j"].state == "ended"


def test_lease_is_not_renewed_while_the_engine_hangs():
    answers = [True]
    node = Reconciler("a", "id", rng=Random(1), is_responsive=lambda: answers[-1])
    heartbeat(node, 1, 0)
    answers.append(False)
    assert heartbeat(node, 2, LEASE_MS) is None
    assert not node.has_lease(LEASE_MS)
    answers.append(True)
    assert heartbeat(node, 2, LEASE_MS)
