"""Any node of a cluster resumes and grows a batch, and the added rows survive its home."""

import asyncio

import pytest
from msgspec.structs import replace

from maxwell.client import requests
from maxwell.records.task_results import TaskList
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, await_holder, funded_cluster
from support.simulation.task_batches import define

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["module", "carried"])
@simulated
async def test_added_rows_are_replicated_and_resumed_by_the_adopter(world, kind):
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, SHORT, 2, kind=kind, env={}))
    await world.wait(batch, b)

    tasks = batch.options["tasks"] = TaskList(["n"], [[value] for value in "1234"])
    kept = await b.client.ask(requests.retry_submission("j", resume=True))
    await b.client.ask(requests.submit(replace(kept, tasks=tasks, tasks_max=3)))
    pilot = await world.wait(batch, b)
    assert (pilot.exit_code, pilot.batch.succeeded, pilot.batch.count) == (0, 3, 4)

    await asyncio.sleep(2)
    a.crash()
    await await_holder(b)
    assert [task.values["n"] for task in await b.client.tasks("j")] == list("1234")
    await b.client.ask(requests.resume("j"))
    assert (await world.wait(batch, b)).batch.succeeded == 4


@pytest.mark.parametrize("kind", ["module", "command"])
@simulated
async def test_peer_pauses_and_resumes_a_batch(world, kind):
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, SHORT, 6, kind=kind, parallel=1, env={}))
    await b.client.ask(requests.pause("j"))
    paused = await world.wait(batch, b)
    assert paused.paused_by_user
    assert paused.batch.failed == 0 < paused.batch.cancelled
    await b.client.ask(requests.resume("j"))
    assert (await world.wait(batch, b)).batch.succeeded == 6
