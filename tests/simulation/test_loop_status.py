"""A job's status has its loop only while the job is active and makes no progress."""

import pytest
from msgspec.structs import replace

from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import Loop
from maxwell.views.loop_format import loop_notice
from support.simulation.machine import gateway
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster, status_when

pytestmark = pytest.mark.slow

LOOP = Loop(tools=("search",), steps=9, cost=NOTHING, is_runaway=True)


@pytest.mark.parametrize("names", ["a", "ab"])
@simulated
async def test_loop_leaves_the_status_with_progress_or_the_exit(world, monkeypatch, names):
    def let_calls_have(loop):
        monkeypatch.setattr(gateway, "_RECORD", replace(gateway._RECORD, loop=loop))

    home, *others = await funded_cluster(world, names)
    if others:
        await drain(home)
    let_calls_have(LOOP)
    script = Script((Call(), Sleep(10)) * 3)
    job = await world.submit(home, "job", script, kind="carried", spend_max="1 USD", on_loop="warn")
    looping = await status_when(job, lambda status: status.warnings and status.models)
    assert "the running job job: it repeated the tool search" in loop_notice([looping])

    let_calls_have(None)
    recovered = await status_when(job, lambda status: status.models[0].calls == 2)
    assert loop_notice([recovered]) == ""

    let_calls_have(LOOP)
    await status_when(job, lambda status: status.loop == LOOP)
    assert not (await world.wait(job)).loop
