"""A node deletes only its own oldest finished jobs, and drops other nodes' jobs from its cache."""

from random import Random

import pytest

from maxwell.cluster.core import job_watch
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import JobRow, NodeRow


@pytest.fixture
def reconciler(monkeypatch):
    monkeypatch.setattr(job_watch, "FINISHED_JOBS_MAX", 2)
    reconciler = Reconciler("a", "id", rng=Random(1))
    # Job a4 is submitted first and finishes last.
    updates = [("a4", "running"), *((name, "ended") for name in ("a1", "b1", "a2", "a3", "a4"))]
    for revision, (name, state) in enumerate(updates, 1):
        row = JobRow(name=name, id=f"id-{name}", home=name[0], work="{}", state=state)
        reconciler.on_job_update(name, row, revision, 0)
    return reconciler


def test_node_deletes_only_its_oldest_unused_jobs(reconciler):
    excess, later_ms = reconciler.watch.excess_finished_jobs, job_watch.FINISHED_MS_MIN
    assert excess(0, (), ()) == []
    assert excess(later_ms, (), ()) == [("a1", 2), ("a2", 4)]
    assert excess(later_ms, {"id-a1"}, {"a2"}) == []


def test_settled_jobs_are_not_read_again(reconciler):
    actions = []
    reconciler.watch.sweep(job_watch.VISIT_MS, actions)
    assert (actions, reconciler.unsettled) == ([], {})
    assert sorted(reconciler.jobs) == ["a1", "a2", "a3", "a4"]


def test_jobs_of_a_removed_node_are_kept_for_the_takeover_of_its_batches(reconciler):
    removed = NodeRow(name="b", id="b", epoch=1, state="left", is_removed=True)
    for row in (NodeRow(name="a", id="id", epoch=1), removed):
        reconciler.on_node_update(row, 7, 0)
    for number in range(8, 11):
        name = f"b{number}"
        reconciler.on_job_update(
            name, JobRow(name=name, id=name, home="b", work="{}", state="ended"), number, 0
        )
    excess = reconciler.watch.excess_finished_jobs
    assert ("b8", 8) not in excess(job_watch.FINISHED_MS_MIN, (), ())
    assert ("b8", 8) in excess(job_watch.TAKEOVER_MS, (), ())
