"""`fund BATCH --spend-max` raises the total of a running batch."""

import pytest

from maxwell.client import requests
from maxwell.errors import MaxwellError
from support.simulation.funding import fund
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import funded_cluster, running
from support.simulation.task_batches import CALL, CENT, define

pytestmark = pytest.mark.slow

AGENT = Script((Sleep(10), CALL, CALL, CALL))
"""Costs more than the first total, which is also each job's limit."""


@pytest.mark.parametrize(
    ("names", "kind"),
    [("a", "command"), ("a", "carried"), ("ab", "carried")],
)
@simulated
async def test_running_and_queued_tasks_get_the_new_total(world, names, kind):
    nodes = await funded_cluster(world, names, is_member=kind == "carried")
    batch = define(world, nodes[0], AGENT, 4, kind=kind, total_spend_max="0.02 USD")
    await world.send(batch)
    await world.until(lambda: len(running(world)) == 2)
    assert await fund(batch, nodes[-1], "1 USD") == 100 * CENT
    status = await world.wait(batch)
    assert (status.batch.succeeded, status.models[0].cost_microusd) == (4, 12 * CENT)


@simulated
async def test_new_total_survives_the_loss_of_the_home(world):
    a, b, _ = await world.cluster("a", "b", "c")
    batch = await world.send(define(world, a, AGENT, 4, total_spend_max="0.02 USD", restart="lost"))
    await world.until(lambda: len(running(world)) == 2)
    await fund(batch, b, "1 USD")
    a.destroy()
    assert (await world.wait(batch, b)).batch.succeeded == 4
    await b.client.remove(a)


@simulated
async def test_retry_keeps_the_new_total_and_jobs_keep_their_own_limit(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"kind": "command", "total_spend_max": "0.02 USD", "spend_max": "0.02 USD"}
    batch = await world.send(define(world, a, AGENT, 3, **terms))
    await fund(batch, a, "1 USD")
    await world.kill(batch)
    assert (await world.wait(batch)).spend_max_microusd == 2 * CENT
    kept = await a.client.ask(requests.retry_submission("j"))
    assert kept.process["total_spend_max"] == "1.00 USD"


@simulated
async def test_total_of_a_batch_with_encrypted_variables_can_be_raised(world):
    (world.root / "key").write_text("1a" * 32)
    (world.root / "key").chmod(0o600)
    world.env_key_file = str(world.root / "key")
    (a,) = await funded_cluster(world, "a")
    batch = await world.send(define(world, a, AGENT, 3, total_spend_max="0.02 USD"))
    await fund(batch, a, "1 USD")
    await world.kill(batch)
    await world.wait(batch)
    kept = await a.client.ask(requests.retry_submission("j"))
    assert kept.process["total_spend_max"] == "1.00 USD"


@simulated
async def test_new_total_binds_calls_after_a_crash(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"kind": "command", "restart": "lost", "spend_max": "1 USD"}
    script = Script((Sleep(10), *[CALL] * 20))
    batch = await world.send(define(world, a, script, 1, total_spend_max="0.02 USD", **terms))
    await fund(batch, a, "0.10 USD")
    a.crash()
    await a.start()
    assert 2 * CENT < (await world.wait(batch)).models[0].cost_microusd <= 10 * CENT


@pytest.mark.parametrize("why", ["can only be raised", "without one", "node's owner"])
@simulated
async def test_refusal_says_why(world, why):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"spend_max" if why == "without one" else "total_spend_max": "2 USD"}
    if why == "node's owner":
        terms["grant"] = await world.make_grant(a, "1 kJ", spend_max="5 USD")
    batch = await world.send(define(world, a, AGENT, 2, kind="command", **terms))
    with pytest.raises(MaxwellError, match=why):
        await fund(batch, a, "1 USD", batch.token)
    await world.kill(batch)
