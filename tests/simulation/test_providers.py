"""A job goes only to nodes that have its model provider."""

import asyncio

import pytest

from maxwell.records.energy_cost_pair import Amount
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, drain, join, why
from support.simulation.world import J

pytestmark = pytest.mark.slow

AGENT = Script((Call(Amount(2 * J, 10_000), Amount(3 * J, 12_000), duration_s=0.1), Sleep(2)))
LIMITED = {"kind": "carried", "restart": "lost", "spend_max": "0.05 USD"}


async def cluster_with_one_key(world):
    a = world.add_node("a", environ=PROVIDER_KEY, cells=1)
    await join(a)
    return a, *await world.cluster("b", "c")


@pytest.mark.parametrize("home", ["a", "b"])
@pytest.mark.parametrize("is_paced", [False, True])
@simulated
async def test_agents_go_to_the_node_that_has_a_key(world, home, is_paced):
    await cluster_with_one_key(world)
    terms = {"count": 12, "parallel": 3, "has_default_parallel": is_paced, "env": {}, **LIMITED}
    batch = await world.submit(world.nodes[home], "agents", AGENT, **terms)
    progress = (await asyncio.wait_for(world.wait(batch), 30)).batch
    assert progress.succeeded == 12
    assert {job.attempts[0].node.name for job in world.all_jobs()} == {"a"}


@simulated
async def test_agents_wait_for_a_key_while_other_jobs_run_without_one(world):
    a, b, _ = await cluster_with_one_key(world)
    await drain(a)
    agent = await world.submit(a, "agent", AGENT, env={}, **LIMITED)
    batch = await world.submit(a, "many", AGENT, env={}, count=2, parallel=2, **LIMITED)
    own_key = await world.submit(a, "own-key", AGENT, **LIMITED)
    plain = await world.submit(a, "plain", SHORT, kind="carried", env={})
    for job in (own_key, plain):
        assert (await world.wait(job)).exit_code == 0
    await asyncio.sleep(90)
    for job in (agent, batch):
        assert "a key for openai" in await why(job, via=b)
    await drain(a, on=False)
    assert (await world.wait(agent)).exit_code == 0
    assert (await world.wait(batch)).batch.succeeded == 2
