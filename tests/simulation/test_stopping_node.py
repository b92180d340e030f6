"""A node that waits for its last model replies takes no jobs, and still pays for its peers'."""

import asyncio

import pytest

from maxwell.client import cluster_nodes
from simulation.machine.programs import Call, Script, Sleep
from simulation.scenario import simulated
from simulation.steps import drained, funded_cluster, join, running

pytestmark = pytest.mark.slow

TERMS = {"kind": "carried", "restart": "lost", "spend_max": "1 USD"}


async def begin_long_stop(node):
    """Stops a node during a call that takes 30 s, and returns the task that awaits its exit."""
    script = Script((Call(duration_s=30),))
    slow = await node.world.submit(node, "slow", script, kind="command")
    await node.world.until(lambda: slow.attempts and slow.attempts[0].calls)
    return asyncio.create_task(node.stop())


@simulated
async def test_peer_finishes_the_jobs_of_a_stopping_node(world):
    a, b = await funded_cluster(world, "ab")
    script = Script((Sleep(8), Call(), Call()))
    async with drained(a):
        remote = await world.submit(a, "remote", script, **TERMS | {"restart": "never"})
        await world.until(lambda: "remote" in running(world))
    async with drained(b):
        local = await world.submit(a, "local", script, **TERMS)
        await world.until(lambda: "local" in running(world))
    assert running(world) == {"remote": "b", "local": "a"}
    stop = await begin_long_stop(a)
    await asyncio.sleep(25)
    assert [job.attempts[-1].exit_code for job in (remote, local)] == [0, 0]
    nodes = await b.client.ask(cluster_nodes.nodes())
    assert {node.name: node.state for node in nodes} == {"a": "draining", "b": "up"}
    await stop


@simulated
async def test_job_without_another_node_waits_for_the_restart(world):
    (a,) = await funded_cluster(world, "a")
    job = await world.submit(a, "job", Script((Sleep(8),)), **TERMS)
    await world.until(lambda: running(world))
    stop = await begin_long_stop(a)
    await stop
    await join(a)
    assert (await world.wait(job)).exit_code == 0
