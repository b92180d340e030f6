"""A short job of a pinned batch causes few operations in the engine."""

from collections import Counter

from maxwell.node.services import job_events
from maxwell.node.storage.database import Store
from support.simulation.machine.programs import Script
from support.simulation.scenario import simulated

JOBS = 10


def record_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)

    def record(*arguments):
        calls.append(arguments)
        return original(*arguments)

    monkeypatch.setattr(owner, name, record)
    return calls


@simulated
async def test_job_that_nobody_follows_needs_no_query_and_no_early_status(world, monkeypatch):
    node = world.add_node("a", is_member=False)
    await node.start()
    reads = record_calls(monkeypatch, Store, "rows")
    statuses = record_calls(monkeypatch, job_events, "process_status")
    batch = await world.submit(node, "j", Script(), kind="command", count=JOBS, parallel=2)
    assert (await world.wait(batch)).batch.succeeded == JOBS
    tables = Counter(table for _, table, *_ in reads)
    assert tables["task_results"] == 0
    assert tables["batch_records"] < JOBS
    assert not statuses
