"""A home merges what an adopter has spent exactly once, even if either cannot commit at first."""

import asyncio

import pytest

from maxwell.node.replication.importer import LedgerImporter
from support.simulation.machine.programs import Call, Script
from support.simulation.scenario import simulated
from support.simulation.steps import await_holder, funded_cluster, join, open_unaudited, total_given
from support.simulation.world import J


@pytest.mark.parametrize(("name", "step"), [("a", "apply_calls"), ("b", "remove")])
@simulated
async def test_disk_that_fills_during_the_return_charges_once(world, monkeypatch, name, step):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    await a.stop()
    await await_holder(b)
    terms = {"kind": "command", "account": "lab", "funds": "10 J"}
    await world.wait(await world.submit(a, "job", Script((Call(),)), via=b, **terms), via=b)
    node, apply = world.nodes[name], getattr(LedgerImporter, step)

    def apply_and_fill_disk(importer, home, *arguments):
        apply(importer, home, *arguments)
        if node is b or not home:
            node.disk.is_full = True
            monkeypatch.undo()

    monkeypatch.setattr(LedgerImporter, step, apply_and_fill_disk)
    await asyncio.sleep(2)  # The job's bill is replicated.
    await join(a)
    await world.until(lambda: node.disk.is_full)
    await asyncio.sleep(2)
    node.clear_faults()
    await await_holder(a, b)
    assert await total_given(a, "lab") == 1_000 * J
    assert sum(day.model_calls for day in await a.client.usage()) == 1
