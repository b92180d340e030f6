"""A node that cannot reach the provider gives its jobs to those that can."""

import asyncio

import pytest

from maxwell.client import cluster_nodes
from maxwell.cluster.jobs.stranded_jobs import PAID_WAIT_MS
from maxwell.cluster.node_list_format import node_lines
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drained, funded_cluster, running, why
from support.simulation.task_batches import define, results
from support.simulation.tasks import TaskBatch

pytestmark = pytest.mark.slow

ERROR = "cannot connect: no route"
AGENT = Script((Sleep(3), Call(), Sleep(5)))
TERMS = {"kind": "carried", "restart": "lost", "spend_max": "1 USD", "env": {}}
OWN_ADDRESS = PROVIDER_KEY | {"OPENAI_BASE_URL": "https://llm.invalid/secret/v1"}


async def notices(via):
    nodes = await via.client.ask(cluster_nodes.nodes())
    return node_lines(nodes, None)[1 + len(nodes) :]


def nodes_of(job):
    return [attempt.node.name for attempt in job.attempts]


async def start_on_a(world, name, script=AGENT, **terms):
    async with drained(world.nodes["b"]):
        job = await world.submit(world.nodes["a"], name, script, **TERMS | terms)
        await world.until(lambda: name in running(world))
    return job


@pytest.mark.parametrize("was_up", [False, True])
@simulated
async def test_tasks_finish_elsewhere_in_one_attempt_until_the_node_recovers(world, was_up):
    a, b = await funded_cluster(world, "ab", environ=PROVIDER_KEY)
    if was_up:  # Calls then wait instead of failing.
        await world.wait(await start_on_a(world, "earlier"))
    a.provider_error = ERROR
    batch = await world.send(define(world, a, AGENT, 6, parallel=3, **TERMS))
    await world.until(lambda: ["a", "b"] in map(nodes_of, batch.members.values()))
    assert f"Node a cannot reach openai: {ERROR}" in await why(batch, b)
    assert await notices(b) == [f"a cannot reach openai: {ERROR}"]
    assert (await world.wait(batch)).batch.succeeded == 6
    assert {len(result.history) for result in await results(batch, b)} == {1}
    for ended in (batch, *batch.members.values()):
        assert f"Node a cannot reach openai: {ERROR}" in await why(ended, b)

    async def run(name, script, **terms):
        job = await world.submit(a, name, script, **terms)
        assert (await world.wait(job)).exit_code == 0
        return nodes_of(job)

    assert await run("agent", AGENT, **TERMS) == ["b"]
    assert await run("plain", Script((Sleep(1),)), kind="carried", env={}) == ["a"]
    a.provider_error = ""
    await asyncio.sleep(10)
    assert await notices(b) == []
    assert await run("later", AGENT, **TERMS) == ["a"]


@simulated
async def test_outage_for_every_node_moves_nothing(world):
    a, b = await funded_cluster(world, "ab", environ=PROVIDER_KEY)
    await world.wait(await start_on_a(world, "earlier"))
    a.provider_error = b.provider_error = ERROR
    job = await start_on_a(world, "agent")
    await asyncio.sleep(40)
    assert len(await notices(a)) == 2
    a.provider_error = b.provider_error = ""
    assert (await world.wait(job)).exit_code == 0
    assert nodes_of(job) == ["a"]


@simulated
async def test_job_that_has_paid_waits_for_its_node_first(world):
    a, _ = await funded_cluster(world, "ab", environ=PROVIDER_KEY)
    job = await start_on_a(world, "agent", Script(AGENT.steps * 2))
    await world.until(lambda: job.attempts[0].calls)
    a.provider_error = ERROR
    await asyncio.sleep(PAID_WAIT_MS / 1_000)
    assert running(world) == {"agent": "a"}
    assert (await world.wait(job)).exit_code == 0
    assert nodes_of(job) == ["a", "b"]


@pytest.mark.parametrize(("restart", "nodes"), [("lost", ["a", "b"]), ("never", ["a"])])
@simulated
async def test_job_with_its_own_address_moves_if_it_may_run_twice(world, restart, nodes):
    a, b = await funded_cluster(world, "ab")
    a.provider_error = ERROR
    job = await start_on_a(world, "agent", env=OWN_ADDRESS, restart=restart)
    await world.wait(job)
    await asyncio.sleep(5)
    assert nodes_of(job) == nodes
    assert await notices(b) == [f"a cannot reach openai at https://llm.invalid: {ERROR}"]


@simulated
async def test_call_that_hangs_reveals_the_node_and_is_not_cut(world):
    a, b = await funded_cluster(world, "ab", environ=PROVIDER_KEY)
    job = await start_on_a(world, "agent", Script((Call(duration_s=35),)))
    await world.until(lambda: job.attempts[0].calls)
    a.provider_error = ERROR
    await asyncio.sleep(25)
    assert await notices(b) == [f"a cannot reach openai: {ERROR}"]
    assert (await world.wait(job)).exit_code == 0
    assert nodes_of(job) == ["a"]


@simulated
async def test_task_that_gives_up_during_an_outage_is_not_scored(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    impatient = Call(answers=("overloaded",) * 100, is_awaited=False, is_ignored=True)
    scripts = {
        1: Script((Call(answers=("overloaded",)),), exit_codes=(1,)),
        2: Script((Call(), impatient, Sleep(3)), exit_codes=(1,)),
    }
    options = {"parallel": 1, "judge": "simulated-judge"}
    batch = world.jobs["eval"] = TaskBatch(scripts, a, a, "command", options)
    await world.wait(await world.send(batch))
    verdicts = [result.history[0].verdict for result in await results(batch, a)]
    assert verdicts == ["unsolved", "interrupted"]


@simulated
async def test_job_that_must_not_run_twice_waits_for_its_node_and_says_so(world):
    a, _ = await funded_cluster(world, "ab", environ=PROVIDER_KEY)
    job = await start_on_a(world, "agent", Script(AGENT.steps * 2), restart="never")
    await world.until(lambda: job.attempts[0].calls)
    a.provider_error = ERROR
    await asyncio.sleep(25)
    assert "It stays on node a because of --restart never" in await why(job)
    a.provider_error = ""
    assert (await world.wait(job)).exit_code == 0
    assert nodes_of(job) == ["a"]
