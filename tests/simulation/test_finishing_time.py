"""A job whose limit is exhausted has time to compute results from the replies that it paid for."""

import pytest

from maxwell.records.model_bill import total
from support.simulation.machine.programs import Call, Compute, Script, Sleep
from support.simulation.money import check_all, dollars
from support.simulation.scenario import simulated
from support.simulation.steps import funded_cluster

pytestmark = pytest.mark.slow

PAID = Call(bound=Call().price)
REFUSED = PAID._replace(is_awaited=False, is_ignored=True)


@pytest.mark.parametrize(
    ("steps", "outcome", "duration_s"),
    [
        pytest.param((Compute(70),), "finished", 70, id="works"),
        pytest.param((Compute(1), Sleep(900)), "bankrupt", 30, id="hangs"),
        pytest.param((Compute(25), Sleep(900)), "bankrupt", 60, id="works-and-hangs"),
        pytest.param((Compute(7), REFUSED) * 20, "bankrupt", 35, id="keeps-calling"),
        pytest.param((Compute(900),), "bankrupt", 600, id="spins"),
    ],
)
@simulated
async def test_refused_job_runs_on_only_while_it_works(world, steps, outcome, duration_s):
    (node,) = await funded_cluster(world, "a", is_member=False)
    await world.open_account(node, "lab", 10_000_000_000)
    limit_microusd = PAID.price.cost_microusd
    terms = {"account": "lab", "funds": "9 kJ", "spend_max": dollars(limit_microusd)}
    started_s = world.loop.time()
    script = Script((PAID, REFUSED, *steps))
    job = await world.submit(node, "agent", script, kind="command", **terms)
    status = await world.wait(job)
    assert (status.outcome, total(status.models).cost_microusd) == (outcome, limit_microusd)
    assert duration_s <= world.loop.time() - started_s < duration_s + 10  # The clock is simulated.
    await check_all(world)
