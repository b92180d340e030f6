"""Retries, batches, grants and a shutdown, combined on a node without a cluster."""

import asyncio

import pytest

from maxwell.client import requests
from support.simulation.machine.programs import Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, SHORT, funded_cluster, running, status_when
from support.simulation.world import J, attempted

FAILS_ONCE = Script((Compute(0.01),), exit_codes=(1, 0))
RETRY = {"kind": "command", "restart": "on-failure"}


async def standalone(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    return node


@simulated
async def test_grant_revoked_during_compilation_is_closed(world):
    """The grant stays open until every pending submission has been answered."""
    a = await standalone(world)
    a.compile_s = 3
    grant = await world.make_grant(a, "5 J")
    submission = asyncio.create_task(
        attempted(world.submit(a, "job", IDLE, grant=grant, funds="4 J"))
    )
    await asyncio.sleep(1)
    await world.revoke(a, grant)
    assert [one.id for one in await a.client.ask(requests.grants())] == [grant.id]
    assert await submission is None
    await asyncio.sleep(3)
    assert (await a.client.ask(requests.grants()), running(world)) == ([], {})


@simulated
async def test_queued_job_does_not_take_the_funds_of_a_retry(world):
    a = await standalone(world)
    await world.open_account(a, "lab", 150 * J)
    terms = {"account": "lab", "funds": "100 J", "count": 2, "parallel": 2}
    batch = await world.submit(a, "j", FAILS_ONCE, **terms, **RETRY)
    await world.until(lambda: 2 in batch.members)
    assert [attempt.exit_code for attempt in batch.member(1).attempts] == [1, 0]
    assert (await world.wait(batch)).batch.succeeded == 2


@simulated
async def test_retry_waits_for_a_refund_from_its_batch(world):
    a = await standalone(world)
    await world.open_account(a, "lab", 200 * J)
    terms = {"account": "lab", "funds": "100 J", "count": 2, "parallel": 2}
    batch = world.define(a, "j", FAILS_ONCE, **terms, **RETRY)
    batch.member(2).script = Script((Sleep(5),))
    await world.send(batch)
    assert (await world.wait(batch)).batch.succeeded == 2


@pytest.mark.parametrize("terms", [{}, {"count": 2, "parallel": 2}], ids=["job", "batch"])
@simulated
async def test_default_funds_of_a_retry_fit_a_small_grant(world, terms):
    a = await standalone(world)
    grant = await world.make_grant(a, "5 J")
    status = await world.wait(await world.submit(a, "j", FAILS_ONCE, grant=grant, **terms, **RETRY))
    assert (status.outcome, status.exit_code) == ("finished", 0)


@simulated
async def test_job_runs_when_its_grant_is_smaller_than_its_pause_reserve(world):
    a = await standalone(world)
    grant = await world.make_grant(a, "3 J")
    job = await world.submit(a, "j", SHORT, grant=grant, on_broke="pause", pause_reserve="4 J")
    assert (await status_when(job, lambda now: now.outcome or now.paused)).outcome == "finished"


@simulated
async def test_revocation_gives_every_batch_job_its_grace_period(world):
    a = await standalone(world)
    grant = await world.make_grant(a, "100 J")
    terms = {"kind": "command", "funds": "10 J", "count": 3, "parallel": 2}
    batch = world.define(a, "j", IDLE, grant=grant, **terms)
    batch.member(1).script = IDLE._replace(ignores_sigterm=True)
    await world.send(batch)
    await world.until(lambda: len(running(world)) == 2)
    waiting = asyncio.create_task(world.wait(batch))
    await asyncio.sleep(1)
    await world.revoke(a, grant)
    await asyncio.sleep(3)
    assert [*running(world)] == ["j-1"]
    assert (await waiting).outcome == "killed"


@simulated
async def test_shutdown_during_the_grace_period_does_not_undo_a_kill(world):
    a = await standalone(world)
    job = await world.submit(a, "j", IDLE._replace(ignores_sigterm=True), **RETRY)
    attempt = await world.running(job)
    await world.kill(job)
    assert attempt.is_running
    await a.stop()
    await a.start()
    await asyncio.sleep(3)
    status = await world.status(job)
    assert (status.outcome, status.restarts, job.attempts) == ("killed", 0, [attempt])
