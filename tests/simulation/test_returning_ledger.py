"""A home merges what an adopter has spent exactly once, even if it cannot commit that at first."""

import asyncio

from maxwell.daemon.replication.importer import LedgerImporter
from simulation.machine.programs import Call, Script
from simulation.scenario import simulated
from simulation.steps import await_holder, funded_cluster, join, open_unaudited, total_given
from simulation.world import J


@simulated
async def test_disk_that_fills_during_the_merge_charges_nothing_twice(world, monkeypatch):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    await a.stop()
    await await_holder(b)
    terms = {"kind": "command", "account": "lab", "funds": "10 J"}
    await world.wait(await world.submit(a, "job", Script((Call(),)), via=b, **terms), via=b)
    apply_calls = LedgerImporter.apply_calls

    def apply_and_fill_disk(importer, home, *arguments):
        apply_calls(importer, home, *arguments)
        if not home:
            a.disk.is_full = True
            monkeypatch.undo()

    monkeypatch.setattr(LedgerImporter, "apply_calls", apply_and_fill_disk)
    await join(a)
    await world.until(lambda: a.disk.is_full)
    await asyncio.sleep(2)
    a.clear_faults()
    await await_holder(a, b)
    assert await total_given(a, "lab") == 1_000 * J
    assert sum(day.model_calls for day in await a.client.usage()) == 1
