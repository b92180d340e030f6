"""Only a `resume` repeats the tasks of a batch that has ended, so no seed may send one blindly."""

import pytest

from support.simulation.recovery import recover, settle
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, SHORT, SPIN, funded_cluster


async def paused_batch(world, script, **options):
    (node,) = await funded_cluster(world, "a")
    batch = await world.submit(node, "batch", script, count=2, parallel=1, **options)
    await world.until(lambda: batch.members, interval_s=0.001)
    await world.pause(batch)
    return batch


def runs(batch):
    return [len(job.attempts) for job in batch.members.values()]


@pytest.mark.parametrize("has_crashed", [False, True])
@simulated
async def test_killed_batch_stays_ended(world, has_crashed):
    batch = await paused_batch(world, IDLE)
    await world.kill(batch)
    await world.wait(batch)
    if has_crashed:
        batch.home.crash()
    await recover(world)
    await settle(world)
    assert runs(batch) == [1]


@simulated
async def test_batch_with_an_unscored_task_stays_ended(world):
    batch = await paused_batch(world, SPIN, funds="3 J")
    await world.wait(batch)
    await settle(world)
    assert runs(batch) == [1]


@simulated
async def test_batch_without_failures_is_resumed(world):
    batch = await paused_batch(world, SHORT)
    assert (await world.wait(batch)).batch.cancelled == 1
    await settle(world)
    assert runs(batch) == [1, 1]
