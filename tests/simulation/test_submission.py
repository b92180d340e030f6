"""A submission creates exactly one job or fails, whatever happens to it meanwhile."""

import asyncio
from unittest import mock

import pytest

from maxwell.errors import near_miss
from support.simulation.machine.programs import Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, SHORT, drain, funded_cluster, on_row
from support.simulation.world import attempted

pytestmark = pytest.mark.slow


@simulated
async def test_submission_succeeds_if_its_job_is_killed_before_it_starts(world):
    a, b = await world.cluster("a", "b")
    for node in (a, b):
        await node.client.drain()
    job = world.define(a, "queued", Script((Compute(1),)))
    submission = asyncio.create_task(world.send(job))
    await asyncio.sleep(1)
    assert not submission.done()
    await world.kill(job)
    await submission
    assert ((await world.wait(job)).outcome, job.attempts) == ("killed", [])


@pytest.mark.parametrize("is_disk_full", [False, True])
@simulated
async def test_job_that_is_killed_while_it_compiles_never_runs(world, is_disk_full):
    (a,) = await world.cluster("a")
    a.compile_s = 3
    job = world.define(a, "job", Script((Compute(1),)))
    submission = asyncio.create_task(attempted(world.send(job)))
    await asyncio.sleep(1)
    a.disk.is_full = is_disk_full
    await world.kill(job)
    await asyncio.sleep(5)
    a.disk.is_full = False
    await submission
    await asyncio.sleep(5)
    assert (await world.wait(job)).outcome == "killed"
    assert not any(attempt.cpu_ns for attempt in job.attempts)


@pytest.mark.parametrize("is_nats_up", [True, False])
@simulated
async def test_submission_that_is_repeated_before_its_node_rejoins_runs_once(world, is_nats_up):
    a, b = await funded_cluster(world, "ab")
    await drain(a, b)
    job = world.define(a, "job", SHORT)
    on_row(world, lambda row: row.name == "job", a.crash)
    assert not await attempted(world.send(job))
    if not is_nats_up:
        world.nats.stop()
    await a.start()
    await attempted(world.send(job))
    world.nats.clear_faults()
    await drain(b, on=False)
    await asyncio.sleep(60)
    assert len(job.attempts) == 1


@simulated
async def test_process_id_is_not_published_before_it_is_committed(world):
    (a,) = await world.cluster("a")
    a.compile_s = 1
    job = world.define(a, "job", Script((Compute(2),)), restart="lost")
    submission = asyncio.create_task(attempted(world.send(job)))
    await asyncio.sleep(0.5)
    a.disk.is_full = True
    await asyncio.sleep(40)
    assert submission.done()
    a.crash_engine()
    a.disk.is_full = False
    await a.start()
    assert (await world.wait(job)).outcome == "finished"


@simulated
async def test_running_a_job_searches_for_no_spelling_suggestion(world):
    a, _ = await funded_cluster(world, "ab")
    target = "maxwell.node.services.job_queries.near_miss"
    with mock.patch(target, wraps=near_miss) as search:
        await world.running(await world.submit(a, "job", IDLE, kind="carried"))
    assert search.call_args_list == []
