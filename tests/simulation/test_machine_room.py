"""A batch starts only what its machines can run. Each has 8 GiB and two cores."""

import asyncio

import pytest

from maxwell.records.batch_holds import HOLD_REASONS
from support.simulation.large_tasks import EACH_KIND, JUDGED, define, start
from support.simulation.machine.host import SimulatedHost
from support.simulation.machine.programs import Allocate, Compute, Script, Sleep
from support.simulation.portable_batches import agent_runs, finish
from support.simulation.scenario import simulated
from support.simulation.steps import running, why

pytestmark = pytest.mark.slow

TOO_LARGE = Script((Allocate(9_000), Sleep(1)))


def kills(batch):
    return sum(attempt.lacked_memory for attempt in agent_runs(batch))


@pytest.mark.tier("test", cases=["command"])
@EACH_KIND
@simulated
async def test_five_times_the_memory_needs_no_kill(world, kind):
    batch = await start(world, kind, 40, Allocate(1_024), Compute(0.3), Sleep(10))
    await asyncio.sleep(8)
    assert len(running(world)) == 7
    assert HOLD_REASONS["memory"] in str(await why(batch))
    assert ((await finish(batch)).succeeded, kills(batch)) == (40, 0)


@simulated
async def test_first_wave_is_limited_despite_parallel(world):
    batch = await start(world, "command", 80, Sleep(0.5), Allocate(250), Sleep(5), parallel=80)
    assert ((await finish(batch)).succeeded, kills(batch)) == (80, 0)


@EACH_KIND
@simulated
async def test_tasks_that_allocate_late_are_killed_at_most_once(world, kind):
    batch = await start(world, kind, 40, Sleep(20), Allocate(1_024), Sleep(5))
    assert (await finish(batch)).succeeded == 40
    assert {len(batch.jobs_of(index)) for index in batch.scripts} == {1, 2}


@EACH_KIND
@simulated
async def test_memory_of_judges_is_set_aside(world, kind):
    batch = await define(world, kind, 12, Compute(0.5), **JUDGED)
    batch.next_judges = [Script((Allocate(1_200), Sleep(10)))] * 12
    assert (await finish(await world.send(batch))).succeeded == 12
    assert [len(job.judges) for job in batch.members.values()] == [1] * 12


@EACH_KIND
@simulated
async def test_task_that_never_fits_stays_unscored(world, kind):
    batch = await define(world, kind, 4, Sleep(5), restart="on-failure", **JUDGED)
    batch.scripts[1] = TOO_LARGE
    progress = await finish(await world.send(batch))
    assert (progress.succeeded, kills(batch)) == (3, 3)
    assert progress.scores.unscored.causes == {"host_memory": 1}
    assert not any(job.judges for job in batch.jobs_of(1))


@EACH_KIND
@simulated
async def test_killed_judge_runs_again_without_its_agent(world, kind):
    batch = await define(world, kind, 1, Sleep(1), **JUDGED)
    batch.next_judges = [TOO_LARGE] * 2
    assert (await finish(await world.send(batch))).succeeded == 1
    assert [len(attempt.job.judges) for attempt in agent_runs(batch)] == [3]


@pytest.fixture
def group_kills(monkeypatch):
    monkeypatch.setattr(SimulatedHost, "kills_groups", True)


@EACH_KIND
@pytest.mark.usefixtures("group_kills")
@simulated
async def test_youngest_task_is_repeated_before_the_container_is_killed(world, kind):
    batch = await define(world, kind, 3, Sleep(20), Allocate(4_080), Sleep(5), **JUDGED)
    batch.scripts[3] = Script((Sleep(30),))
    assert (await finish(await world.send(batch))).succeeded == 3
    assert [len(batch.jobs_of(index)) for index in batch.scripts] == [1, 2, 1]
    assert not batch.jobs_of(2)[0].judges


@EACH_KIND
@pytest.mark.usefixtures("group_kills")
@simulated
async def test_judge_that_would_fill_the_container_runs_again_alone(world, kind):
    batch = await define(world, kind, 1, Sleep(1), **JUDGED)
    batch.next_judges = [Script((Allocate(8_170), Sleep(5)))]
    assert (await finish(await world.send(batch))).succeeded == 1
    assert [len(attempt.job.judges) for attempt in agent_runs(batch)] == [2]


@EACH_KIND
@pytest.mark.usefixtures("group_kills")
@simulated
async def test_task_that_always_fills_the_container_stays_unscored(world, kind):
    batch = await start(world, kind, 1, Allocate(8_170), Sleep(5))
    assert (await finish(batch)).scores.unscored.causes == {"host_memory": 1}


@EACH_KIND
@simulated
async def test_batch_makes_progress_on_a_full_machine(world, kind):
    batch = await define(world, kind, 3, Allocate(10), Sleep(1))
    script = Script((Allocate(8_120), Sleep(1_000)))
    await world.submit(batch.home, "hog", script, kind="command", funds="5 kJ")
    await asyncio.sleep(1)
    await world.send(batch)
    assert (await asyncio.wait_for(finish(batch), 60)).succeeded == 3


@EACH_KIND
@simulated
async def test_tasks_do_not_time_out_in_their_own_queue(world, kind):
    batch = await start(world, kind, 40, Compute(0.5), deadline="6 s")
    await asyncio.sleep(5)
    assert HOLD_REASONS["cores"] in str(await why(batch))
    assert (await finish(batch)).succeeded == 40


@simulated
async def test_parallel_and_count_do_not_wait_for_cores(world):
    batch = await start(world, "command", 10, Compute(5), parallel=10)
    terms = {"count": 10, "parallel": 10, "has_default_parallel": True, "kind": "command"}
    await world.submit(batch.home, "copies", Script((Compute(5),)), **terms)
    await asyncio.sleep(1)
    assert len(running(world)) == 20


@simulated
async def test_other_jobs_that_wait_for_cores_do_not_hold_a_batch(world):
    batch = await define(world, "command", 20, Sleep(60))
    await world.submit(
        batch.home, "busy", Script((Compute(9),)), kind="command", count=8, parallel=8
    )
    await world.send(batch)
    await asyncio.sleep(2)
    assert len(running(world)) == 28


@simulated
async def test_300_agents_that_wait_for_a_model_run_at_once(world):
    await start(world, "command", 300, Compute(0.1), Sleep(60), funds="5 J")
    await world.until(lambda: len(running(world)) == 300, timeout_s=60, interval_s=1)
