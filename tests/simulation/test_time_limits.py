"""A timeout makes an attempt unsolved only if it had its time, and endless work always ends."""

import asyncio

import pytest

from support.simulation.large_tasks import EACH_KIND, JUDGED, define, start
from support.simulation.machine.programs import Call, Compute, Script, Sleep
from support.simulation.portable_batches import agent_runs, finish
from support.simulation.scenario import simulated

pytestmark = pytest.mark.slow

FOR_EVER_S = 1_000_000


def scores(progress):
    return progress.succeeded, progress.scores.unsolved.count


@simulated
async def test_tasks_that_wake_together_have_their_time(world):
    batch = await start(world, "command", 30, Sleep(6), Compute(1), deadline="8 s", **JUDGED)
    assert scores(await finish(batch)) == (30, 0)
    assert len(agent_runs(batch)) == 30


@EACH_KIND
@simulated
async def test_endless_agents_that_crowd_each_other_time_out(world, kind):
    batch = await start(world, kind, 6, Compute(FOR_EVER_S), deadline="2 s", parallel=6, **JUDGED)
    assert scores(await finish(batch)) == (0, 6)


@EACH_KIND
@simulated
async def test_judge_is_not_bound_by_the_timeout(world, kind):
    batch = await define(world, kind, 1, Sleep(0.1), deadline="1 s", **JUDGED)
    batch.next_judges = [Script((Sleep(20),))]
    assert scores(await finish(await world.send(batch))) == (1, 0)


@simulated
async def test_endless_judges_let_the_other_tasks_start(world):
    batch = await define(
        world, "command", 20, Compute(0.1), judge_timeout="20 s", funds="5 kJ", **JUDGED
    )
    batch.next_judges = [Script((Compute(FOR_EVER_S),))] * 4
    await world.send(batch)
    await asyncio.sleep(25)
    assert len(agent_runs(batch)) == 20
    assert scores(await finish(batch)) == (20, 0)


@simulated
async def test_endless_judges_do_not_hold_a_small_total(world):
    terms = {"total_spend_max": "1 USD", "judge_timeout": "60 s"}
    batch = await define(world, "command", 6, Call(), **terms, **JUDGED)
    batch.next_judges = [Script((Sleep(FOR_EVER_S),))] * 2
    await world.send(batch)
    await asyncio.sleep(30)
    assert len(agent_runs(batch)) == 6
    assert scores(await finish(batch)) == (6, 0)


@simulated
async def test_judge_that_sleeps_for_ever_has_a_default_limit(world):
    batch = await define(world, "command", 2, Sleep(0.1), parallel=1, **JUDGED)
    batch.next_judges = [Script((Sleep(FOR_EVER_S),))] * 2
    assert scores(await finish(await world.send(batch))) == (1, 1)


@simulated
async def test_agent_that_sleeps_for_ever_is_unsolved_without_a_timeout(world):
    batch = await start(world, "command", 1, Sleep(FOR_EVER_S), **JUDGED)
    assert scores(await finish(batch)) == (0, 1)
