"""Batches create rows and reservations only as needed, and survive the loss of a node."""

import asyncio
from collections import Counter

import pytest

from maxwell.client import requests
from maxwell.cluster.http.batches.window import WINDOW_MIN
from maxwell.errors import ConfigError
from support.simulation.machine.programs import Script, Sleep, Write
from support.simulation.scenario import simulated
from support.simulation.steps import (
    SHORT,
    await_holder,
    drain,
    drained,
    funded_cluster,
    open_unaudited,
    reserved,
    running,
    settled,
    stored_rows,
    total_given,
)
from support.simulation.world import J, attempted


@pytest.mark.slow
@simulated
async def test_large_batch_has_few_rows_and_lets_a_small_one_pass(world):
    a, b = await funded_cluster(world, "ab")
    async with drained(a, b):
        large = await world.submit(a, "large", SHORT, count=100_000, parallel=1_000, funds="1 J")
        await asyncio.sleep(2)
        rows = [row for row in stored_rows(world).values() if row.batch]
        assert (await world.status(large)).batch.active == len(rows) == WINDOW_MIN
        assert [grant.left_uj for grant in await a.client.ask(requests.grants())] == [100 * J]
    small = await world.submit(a, "small", SHORT, count=20, parallel=20, funds="1 J")
    assert (await asyncio.wait_for(world.wait(small), 20)).batch.succeeded == 20
    await world.kill(large)
    assert (await world.wait(large)).batch.cancelled > 99_000
    await asyncio.sleep(3)
    assert await reserved(a) == 0


@pytest.mark.slow
@simulated
async def test_batch_that_no_replica_can_hold_is_refused(world):
    a, _ = await funded_cluster(world, "ab")
    with pytest.raises(ConfigError, match="across a cluster is limited to 100,000 tasks"):
        await world.submit(a, "large", SHORT, count=100_001, parallel=1, funds="1 J")


@pytest.mark.slow
@pytest.mark.parametrize("is_remote", [False, True])
@simulated
async def test_funds_for_one_job_suffice_on_any_node(world, is_remote):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 15 * J)
    await drain(a if is_remote else b)
    terms = {"account": "lab", "funds": "10 J", "restart": "lost", "count": 3, "parallel": 3}
    batch = await world.submit(a, "sweep", SHORT, **terms)
    assert (await asyncio.wait_for(world.wait(batch), 60)).batch.succeeded == 3
    assert await reserved(a) == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["destroy", "pause"])
@simulated
async def test_batches_survive_the_loss_of_a_home_node(world, fault):
    """The files that are written back are the accepted results."""
    a, b, c = await funded_cluster(world, "abc", cells=2)
    batches, count = [], 6
    await drain(b, c)
    for home, account in ((a, "lab"), (c, "ops")):
        await open_unaudited(home, account, "1 kJ")
        for policy in ("lost", "never"):
            name = f"{account}-{policy}"
            script = Script((Sleep(3), Write(name + ".{MAXWELL_INDEX}.{MAXWELL_FENCE}")))
            terms = {"account": account, "restart": policy, "funds": "10 J", "parallel": 3}
            batches.append(
                await world.submit(home, name, script, via=b, kind="carried", count=count, **terms)
            )

    def policies_on_a():
        attempts = (job.attempts[-1] for job in world.all_jobs())
        return {one.job.restart for one in attempts if one.node is a and one.is_running}

    await world.until(lambda: policies_on_a() == {"lost", "never"})
    await drain(b, c, on=False)
    getattr(a, fault)()
    await await_holder(b, c)
    if fault == "pause":
        await asyncio.sleep(5)
        a.resume()
        await await_holder(a, b, c)
    for batch in batches:
        status = await world.wait(batch, via=b)
        failed = set(status.batch.failed_indexes)
        results = Counter(
            int(path.name.split(".")[1]) for path in world.root.glob(f"work/{batch.name}.*")
        )
        assert (status.outcome, status.batch.succeeded) == ("finished", count - len(failed))
        assert results.keys() >= set(range(1, count + 1)) - failed
        assert set(results.values()) == {1}
        assert not (failed and batch.restart == "lost")
        for index, job in batch.members.items():
            assert sum(one.node is not a for one in job.attempts) <= (index not in failed)
    if fault == "destroy":
        await b.client.remove(a)
    await world.until(lambda: not running(world))
    await settled(b)
    assert [await total_given(b, account) for account in ("lab", "ops")] == [1_000 * J] * 2


@simulated
async def test_batch_continues_through_a_restart_of_its_home(world):
    a, _ = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.submit(a, "sweep", Script((Sleep(5),)), count=4, parallel=2, funds="1 J")
    await world.until(lambda: len(running(world)) == 2)
    a.crash()
    await a.start()
    await world.until(a.client.has_lease)
    assert (await world.wait(batch)).batch.succeeded == 4


@simulated
async def test_batch_that_compiles_while_the_api_restarts_runs(world):
    (a,) = await world.cluster("a")
    a.compile_s = 5
    batch = world.define(a, "many", SHORT, count=3, parallel=2)
    submission = asyncio.create_task(attempted(world.send(batch)))
    await asyncio.sleep(1)
    a.crash_api()
    await submission
    await asyncio.sleep(30)
    assert (await world.status(batch)).batch.succeeded == 3
