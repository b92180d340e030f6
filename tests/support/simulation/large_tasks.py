"""Starts batches whose tasks need much of a machine."""

import pytest

from support.simulation.machine.programs import Script
from support.simulation.steps import funded_cluster
from support.simulation.tasks import TaskBatch

EACH_KIND = pytest.mark.parametrize("kind", ["command", "carried"])
JUDGED = {"judge": "simulated-judge"}


async def define(world, kind, count, *steps, **options):
    (a,) = await funded_cluster(world, "a", is_member=kind == "carried")
    defaults = {"parallel": count, "has_default_parallel": "parallel" not in options}
    scripts = dict.fromkeys(range(1, count + 1), Script(steps))
    batch = TaskBatch(scripts, a, a, kind, defaults | {"funds": "100 J"} | options)
    world.jobs["eval"] = batch
    return batch


async def start(world, *arguments, **options):
    return await world.send(await define(world, *arguments, **options))
