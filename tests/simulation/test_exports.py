"""A batch's export is the same through every node."""

import pytest

from maxwell.client import requests
from maxwell.records.task_results import Task
from support.simulation.machine.programs import Compute, Script
from support.simulation.scenario import simulated

pytestmark = pytest.mark.slow


@simulated
async def test_every_node_lists_the_outputs_of_all_nodes(world):
    nodes = await world.cluster("a", "b", "c", budget="10 kJ", cells=1)
    script = Script((Compute(2),))
    batch = await world.submit(nodes[0], "quiz", script, kind="carried", count=9, parallel=9)
    await world.wait(batch)
    path = requests.tasks_path("quiz", outputs=True)
    home, *others = [await node.client.get(path) for node in nodes]
    tasks = requests.decoder_of(Task).decode_lines(home)
    assert len({task.result.history[-1].node for task in tasks}) > 1
    assert all(task.outputs.job and "[maxwell:" not in task.outputs.job for task in tasks)
    assert others == [home, home]
