"""A job that is lost, or a service that exits, again and again restarts ever more slowly."""

import asyncio

import pytest

from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, why


async def lose_for_15_seconds(world, *, is_member):
    a, *_ = await world.cluster(*"ab"[: 1 + is_member], is_member=is_member)
    kind = "carried" if is_member else "command"
    job = await world.submit(a, "poison", IDLE, kind=kind, restart="lost")
    await world.running(job)
    for _ in range(30):
        job.attempts[-1].supervisor.crash()
        await asyncio.sleep(0.5)
    return job


@pytest.mark.parametrize("is_member", [True, False])
@simulated
async def test_job_that_is_always_lost_backs_off(world, is_member):
    job = await lose_for_15_seconds(world, is_member=is_member)
    assert 3 < len(job.attempts) <= 10


@pytest.mark.slow
@simulated
async def test_backoff_is_explained_and_ends_after_a_stable_run(world):
    job = await lose_for_15_seconds(world, is_member=True)
    for node in world.nodes.values():
        assert "in a row were lost" in (await world.status(job, node)).warnings[-1]
        assert "in a row were lost" in await why(job, node)
    await asyncio.sleep(60)
    count = len(job.attempts)
    job.attempts[-1].supervisor.crash()
    await asyncio.sleep(1)
    assert len(job.attempts) == count + 1
    assert not (await world.status(job)).warnings


@pytest.mark.slow
@pytest.mark.parametrize("exit_code", [0, 1])
@simulated
async def test_service_that_exits_at_once_backs_off(world, exit_code):
    a, _ = await world.cluster("a", "b")
    script = Script((Sleep(0.1),), exit_codes=(exit_code,))
    job = await world.submit(a, "service", script, kind="carried", restart="always")
    await asyncio.sleep(20)
    assert 3 < len(job.attempts) <= 10
    assert "in a row ended" in await why(job, a)
