"""A node that waits for its last model replies takes no jobs, and still pays for its peers'."""

import asyncio

import pytest

from maxwell.client import cluster_nodes, requests
from maxwell.node.http.readiness import READY_PATH
from maxwell.node.services.batches.start_gate import QUIESCE_TIMEOUT_S
from support.simulation.client import TIMEOUT_S
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drained, funded_cluster, join, running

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


async def readiness(node):
    """Returns the status code that a load balancer gets."""
    request = requests.ApiRequest("GET", READY_PATH, bytes)
    return (await node.client.exchange(request, "", TIMEOUT_S)).status


@simulated
async def test_node_is_not_ready_while_it_lets_the_jobs_of_a_batch_finish(world):
    (a,) = await world.cluster("a", is_member=False)
    await world.submit(a, "batch", Script((Sleep(8),)), count=1, parallel=1, funds="1 J")
    await asyncio.sleep(1)
    assert await readiness(a) == 200
    stop = asyncio.create_task(a.stop())
    await asyncio.sleep(QUIESCE_TIMEOUT_S / 2)
    assert await readiness(a) == 503
    assert not a.daemon.services.shutdown.has_begun
    await stop
    await a.start()
