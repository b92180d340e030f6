"""`--parallel` has no ceiling, and a running job adds little to the work of its account's node."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.cluster.jobs.remote_top_up import RemoteTopUps
from maxwell.config.batches import BATCH_COUNT_MAX
from simulation.machine.programs import Script, Sleep
from simulation.scenario import simulated
from simulation.steps import IDLE, await_holder, drain, funded_cluster, running, stored_rows
from simulation.world import J

WIDE = {"count": 4, "parallel": BATCH_COUNT_MAX, "funds": "10 J", "restart": "lost"}
NAP = Script((Sleep(6),))


def stored_indexes(node):
    """Returns how many running jobs the stored cursors list, and how many have their own rows."""
    persistent = node.daemon.dispatcher.batches._persistent
    listed = sum(len(cursor.active) for cursor in persistent.batch_cursors.load().values())
    return listed, len(persistent.batch_active.load())


async def start(world, node):
    batch = await world.submit(node, "wide", NAP, **WIDE)
    await world.until(lambda: len(running(world)) == 4)
    await asyncio.sleep(1)
    assert stored_indexes(node) == (0, 4)
    return batch


@pytest.mark.parametrize("is_member", [False, True])
@simulated
async def test_wide_batch_continues_after_a_crash(world, is_member):
    (a,) = await funded_cluster(world, "a", is_member=is_member)
    batch = await start(world, a)
    a.crash()
    await a.start()
    await asyncio.sleep(2)
    assert (await world.wait(batch)).batch.succeeded == 4
    assert stored_indexes(a) == (0, 0)


@pytest.mark.parametrize("has_older_peer", [False, True])
@simulated
async def test_wide_batch_is_taken_over_and_returned(world, monkeypatch, has_older_peer):
    a, b = await funded_cluster(world, "ab")
    batch = await start(world, a)
    if has_older_peer:
        monkeypatch.setattr("maxwell.cluster.http.batches.ACTIVE_ROWS_SCHEMA", 1_000)
        await asyncio.sleep(2)
        assert stored_indexes(a) == (4, 4)
    a.crash()
    await await_holder(b)
    await asyncio.sleep(2)
    await a.start()
    await await_holder(a, b)
    assert (await world.wait(batch)).batch.succeeded == 4
    assert stored_indexes(a) == stored_indexes(b) == (0, 0)


@simulated
async def test_restartable_jobs_share_the_reservations_for_their_next_attempts(world):
    a, _ = await funded_cluster(world, "ab", cells=4)
    await drain(a)
    await world.submit(a, "wide", IDLE, **WIDE | {"count": 12, "parallel": 12})
    await asyncio.sleep(6)
    assert sum(bool(row.lives and row.grants) for row in stored_rows(world).values()) == 12
    assert len(await a.client.ask(requests.grants())) <= 4


@simulated
async def test_sleeping_job_does_not_keep_asking_a_small_account_for_more(world, monkeypatch):
    sent, request = [], RemoteTopUps._request
    monkeypatch.setattr(RemoteTopUps, "_request", lambda *args: sent.append(1) or request(*args))
    a, _ = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 100 * J)
    await drain(a)
    await world.submit(a, "job", IDLE, kind="carried", account="lab", funds="1 J", top_up=True)
    await asyncio.sleep(10)
    assert 1 <= len(sent) <= 2
