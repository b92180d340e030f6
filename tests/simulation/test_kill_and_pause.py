"""`maxwell kill` and `maxwell pause` follow a job from node to node."""

import asyncio

from maxwell.client import requests
from simulation.machine.programs import Script
from simulation.scenario import simulated
from simulation.steps import (
    IDLE,
    SHORT,
    SPIN,
    drain,
    drained,
    funded_cluster,
    status_when,
    submit_as,
    why,
)


@simulated
async def test_kill_at_the_previous_node_is_forwarded(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(c)
    async with drained(b):
        job = world.define(a, "moving", IDLE, restart="lost")
        await submit_as(job, "job")
    await asyncio.sleep(2)
    world.nats.delay("c", outbound_s=1)
    kill = asyncio.create_task(c.client.ask(requests.kill("job", "enough")))
    await asyncio.sleep(1.1)  # Node c has read the row, and its request is on the way.
    await drain(a)
    await kill
    world.nats.delay("c")
    ended = await asyncio.wait_for(a.client.ask(requests.wait("job")), 5)
    assert (ended.outcome, ended.reason, ended.node) == ("killed", "enough", "b")

    await drain(b)
    await drain(a, on=False)
    namesake = world.define(a, "namesake", Script(exit_codes=(1, 0)), restart="on-failure")
    await submit_as(namesake, "job")
    assert (await a.client.ask(requests.wait("job"))).exit_code == 0, "node a forgets the kill"


@simulated
async def test_paused_module_does_not_run_after_a_drain(world):
    a, b = await funded_cluster(world, "ab")
    job = await world.submit(a, "job", SPIN, funds="1 kJ", restart="lost")
    assert (await a.client.ask(requests.pause("job"))).node == "a"
    await drain(a)
    await status_when(job, lambda status: status.node == "b" and status.pid)
    await asyncio.sleep(2)
    status = await world.status(job)
    assert (status.state, status.paused, status.paused_by_user) == ("pending", True, True)
    await a.client.ask(requests.resume("job"))
    assert (await world.running(job, 2)).node is b


@simulated
async def test_queued_job_is_paused_and_resumed_through_any_node(world):
    a, b = await funded_cluster(world, "ab")
    for node in (a, b):
        busy = await world.submit(node, f"busy-{node.name}", SPIN, funds="2 kJ")
    job = await world.submit(a, "job", SHORT)
    assert "waiting for an available node" in await why(job)
    assert (await a.client.ask(requests.pause("job"))).paused_by_user
    assert not (await b.client.ask(requests.resume("job"))).paused
    assert (await b.client.ask(requests.pause("job"))).paused
    assert "maxwell resume" in await why(job, via=b)
    await world.kill(busy)
    status = await status_when(job, lambda status: status.pid)
    assert (status.state, status.paused_by_user, job.attempts) == ("pending", True, [])
    await a.client.ask(requests.resume("job"))
    assert (await world.wait(job)).outcome == "finished"
