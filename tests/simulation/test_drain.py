"""A drain that succeeds lasts until it is cancelled, and one that may not last says so."""

import asyncio

import pytest

from maxwell.cluster import node_api_models
from maxwell.cluster.jobs.drain_mark import DRAIN_FILE
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, SHORT, funded_cluster, join, refused, running


async def state_of(node, *, via):
    await asyncio.sleep(1)
    return (await via.client.nodes())[node.name].state


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "crash_api", "lose_power"])
@simulated
async def test_drain_and_its_end_survive_a_restart(world, fault):
    a, b = await funded_cluster(world, "ab")
    for on, state, runner in ((True, "draining", "b"), (False, "up", "a")):
        await b.client.ask(node_api_models.drain("a", on=on))
        getattr(a, fault)()
        await asyncio.sleep(2)
        await join(a)
        assert await state_of(a, via=b) == state
        job = await world.submit(a, f"job-{state}", SHORT)
        assert (await world.wait(job)).node == runner


@simulated
async def test_shutdown_does_not_leave_a_node_drained(world):
    a, b = await funded_cluster(world, "ab")
    await a.stop()
    await join(a)
    assert await state_of(a, via=b) == "up"


@simulated
async def test_drain_without_nats_says_that_it_is_local(world):
    a, b = await funded_cluster(world, "ab")
    world.nats.stop()
    with refused("MX2030", "node a is draining, but only locally"):
        await a.client.drain()
    world.nats.clear_faults()
    await asyncio.sleep(10)
    assert await state_of(a, via=b) == "draining"


@simulated
async def test_drain_that_cannot_be_stored_says_so_through_a_peer(world):
    a, b = await funded_cluster(world, "ab")
    (a.state / DRAIN_FILE).symlink_to("missing/file")
    with refused("MX2007", "node a is draining, but only until it restarts"):
        await b.client.ask(node_api_models.drain("a", on=True))
    assert await state_of(a, via=b) == "draining"


@simulated
async def test_node_that_awaits_its_own_lease_is_not_told_to_rename(world):
    a, b = await funded_cluster(world, "ab")
    b.lose_power()
    await b.start()
    await asyncio.sleep(2)
    with refused("MX2030", "waiting for its earlier lease to expire") as raised:
        await b.client.remove(a)
    assert raised.value.hint == "try again in 22 seconds"


@pytest.mark.slow
@simulated
async def test_jobs_stay_until_the_deadline_which_survives_a_restart(world):
    a, b = await funded_cluster(world, "ab")
    await a.client.ask(node_api_models.drain("b", on=True))
    short = await world.submit(a, "short", Script((Sleep(8),)), restart="lost")
    long = await world.submit(a, "long", IDLE, restart="lost")
    await world.until(lambda: len(running(world)) == 2)
    await a.client.ask(node_api_models.drain("b", on=False))
    node = await b.client.ask(node_api_models.drain("a", on=True, deadline="30s"))
    assert (node.state, node.jobs) == ("draining", 2)
    assert (await world.wait(await world.submit(a, "new", SHORT))).node == "b"
    await world.wait(short)
    a.crash_api()
    await asyncio.sleep(2)
    await join(a)
    assert await state_of(a, via=b) == "draining"
    assert (await b.client.nodes())["a"].drain_deadline == node.drain_deadline != ""
    assert [one.node for one in (*short.attempts, *long.attempts)] == [a, a]
    await world.until(lambda: long.attempts[-1].node is b)
    assert not (await b.client.nodes())["a"].drain_deadline


@simulated
async def test_refused_deadline_drains_nothing(world):
    a, b = await funded_cluster(world, "ab")
    for on, deadline, code in ((True, "5", "MX1005"), (False, "5s", "MX1009")):
        with refused(code):
            await b.client.ask(node_api_models.drain("a", on=on, deadline=deadline))
    assert await state_of(a, via=b) == "up"
