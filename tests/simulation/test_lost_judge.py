"""A task whose judge was lost with its node has not succeeded, but keeps its work."""

from support.simulation.portable_batches import agent_runs, define, finish, resume, start_long_judge
from support.simulation.reports import check_tasks
from support.simulation.scenario import simulated
from support.simulation.steps import funded_cluster, join, stored_rows


@simulated
async def test_work_that_returns_after_its_batch_has_ended_awaits_a_resume(world):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a)
    await start_long_judge(world, batch, b)
    b.crash()
    await finish(batch)
    await join(b)
    await world.until(lambda: stored_rows(world)["eval-1"].state == "ended")
    assert (await check_tasks(world, batch, a)).batch.scores.unscored.count == 1
    assert (await resume(batch, a)).succeeded == 1
    assert len(agent_runs(batch)) == 1
