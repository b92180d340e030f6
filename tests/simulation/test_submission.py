"""A submission creates exactly one job or fails, whatever happens to it meanwhile."""

import asyncio

from simulation.machine.programs import Compute, Script
from simulation.scenario import simulated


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
