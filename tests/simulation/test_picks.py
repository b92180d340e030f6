"""A pick survives the loss of its node, and runs no row twice."""

import pytest
from msgspec.structs import replace

from maxwell.config.variants import multiplied_rows
from maxwell.records.task_results import TaskList
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import await_holder, funded_cluster, retire
from support.simulation.tasks import TaskBatch, send_resume

pytestmark = pytest.mark.slow

TASKS = 20
VARY = {"variant": ["weak", "a", "b"]}
SKIPPED = TASKS - 12
"""`a` and `b` tie on every task, and `weak` fails them all."""


class PickingBatch(TaskBatch):
    def __init__(self, home, kind):
        codes = {index: int(index % 3 == 1) for index in range(1, 3 * TASKS + 1)}
        scripts = {index: Script((Sleep(0.5),), (code,)) for index, code in codes.items()}
        options = {"parallel": 4, "funds": "10 J", "restart": "lost"}
        super().__init__(scripts, home, home, kind, options)
        rows = multiplied_rows(VARY, ["variant"], ([f"t{n}"] for n in range(1, TASKS + 1)))
        self.options["tasks"] = TaskList(["id", "variant"], list(rows), vary=VARY)

    def member_with(self, environ):
        return super().member_with(environ | {"MAXWELL_TASK_ID": f"t{environ['MAXWELL_INDEX']}"})

    def submission(self, folder):
        return replace(super().submission(folder), pick="best")


async def check_pick_and_complete(world, batch, via):
    status = await world.wait(batch, via)
    progress = status.batch
    assert (status.exit_code, progress.skipped, progress.cancelled) == (0, SKIPPED, 0)
    assert {progress.pick.choice, *progress.pick.rivals} == {1, 2}
    assert len(batch.members) == 3 * TASKS - SKIPPED
    await send_resume(batch, via, pick="none")
    progress = (await world.wait(batch, via)).batch
    assert (progress.pick, progress.succeeded, progress.failed) == (None, 2 * TASKS, TASKS)
    assert len(batch.members) == 3 * TASKS


@pytest.mark.parametrize("started", [10, 40])
@simulated
async def test_pick_continues_after_a_crash_of_its_node(world, started):
    (a,) = await world.cluster("a", is_member=False)
    batch = world.jobs["eval"] = PickingBatch(a, "command")
    await world.send(batch)
    await world.until(lambda: len(batch.members) >= started)
    a.crash()
    await a.start()
    await check_pick_and_complete(world, batch, a)


@simulated
async def test_another_node_continues_a_carried_pick(world):
    a, b = await funded_cluster(world, "ab")
    batch = world.jobs["eval"] = PickingBatch(a, "carried")
    await world.send(batch)
    await world.until(lambda: len(batch.members) >= 40)
    await retire(a, b)
    await await_holder(b)
    await check_pick_and_complete(world, batch, b)
