"""Nodes delete only the finished jobs that are the oldest in the whole cluster."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from maxwell.cluster import member
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import JobRow


@pytest.mark.parametrize(("node", "expected"), [("a", ["a1", "a2"]), ("b", ["b1"])])
def test_node_deletes_only_its_share_of_the_oldest_jobs(monkeypatch, node, expected):
    monkeypatch.setattr(member, "FINISHED_JOBS_MAX", 2)
    reconciler, deleted = Reconciler(node, "id", rng=Random(1)), []
    # Job b2 is submitted first and finishes last.
    updates = [("b2", "running"), *((name, "ended") for name in ("a1", "b1", "a2", "a3", "b2"))]
    for revision, (name, state) in enumerate(updates, 1):
        row = JobRow(name=name, id=name, home=name[0], work="{}", state=state)
        reconciler.on_job_update(name, row, revision, 0)

    async def delete_job(name, _revision):
        deleted.append(name)

    fake = SimpleNamespace(
        name=node,
        reconciler=reconciler,
        jobs=reconciler.jobs,
        retained_ids=set(),
        _delete_job=delete_job,
    )
    asyncio.run(member.Member._prune_jobs(fake))
    assert deleted == expected
