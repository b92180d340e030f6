"""A status stops reporting a state once it has passed, and keeps the lasting facts."""

import asyncio

import pytest

from maxwell.batch.views.summary import exit_status_text, explain_batch
from maxwell.client import requests
from maxwell.records.api.models import GrantLimit
from maxwell.records.energy_cost_pair import Amount
from support.simulation.lost_machines import is_paused
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import SPIN, drain, funded_cluster, status_when
from support.simulation.tasks import TaskBatch
from support.simulation.world import J

pytestmark = pytest.mark.slow

NINE_CENTS = Script((Call(Amount(J, 90_000), Amount(J, 90_000)), Sleep(10)))
ERROR = (Call(answers=("rejected",), is_awaited=False, is_ignored=True), Sleep(2))


@pytest.mark.parametrize("is_raised", [False, True])
@pytest.mark.parametrize("limit", ["job", "grant", "daily"])
@simulated
async def test_warning_near_a_limit_ends_when_it_is_raised(world, limit, is_raised):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"kind": "command", "funds": "20 J"}
    if limit == "job":
        terms["spend_max"] = "0.10 USD"
        increase = requests.fund("job", None, spend_max="1 USD")
    elif limit == "grant":
        grant = terms["grant"] = await world.make_grant(a, "1 kJ", spend_max="0.10 USD")
        increase = requests.limit_grant(GrantLimit(grant=grant.token, spend_max="1 USD"))
    else:
        await a.client.ask(requests.limit_account("default", "0.10 USD/day"))
        increase = requests.limit_account("default", "1 USD/day")
    job = await world.submit(a, "job", NINE_CENTS, **terms)
    await asyncio.sleep(5)
    (warning,) = [text for text in (await world.status(job)).warnings if "0.09 USD" in text]
    if is_raised:
        await a.client.ask(increase)
    for status in (await world.status(job), await world.wait(job)):
        assert (warning in status.warnings) != is_raised


@simulated
async def test_daily_warning_of_an_idle_remote_job_ends_when_the_limit_is_raised(world):
    a, _ = await funded_cluster(world, "ab")
    await drain(a)
    await a.client.ask(requests.limit_account("default", "0.10 USD/day"))
    script = Script((*NINE_CENTS.steps, Sleep(10)))
    job = await world.submit(a, "job", script, kind="carried", funds="20 J")
    await asyncio.sleep(12)
    (warning,) = [text for text in (await world.status(job)).warnings if "0.09 USD" in text]
    await a.client.ask(requests.limit_account("default", "1 USD/day"))
    assert warning not in (await world.wait(job)).warnings


@pytest.mark.parametrize("has_recovered", [False, True])
@simulated
async def test_failure_names_only_a_model_error_that_no_answer_followed(world, has_recovered):
    (a,) = await funded_cluster(world, "a", is_member=False)
    recovering, erring = (*ERROR, Call()), (Call(), *ERROR)
    scripts = {
        1: Script(recovering if has_recovered else erring, exit_codes=(1,)),
        2: Script(erring if has_recovered else recovering),  # A success changes nothing.
    }
    batch = world.jobs["eval"] = TaskBatch(scripts, a, a, "command", {"parallel": 1})
    await world.send(batch)
    text = explain_batch(await world.wait(batch))
    assert ("last model error" in text) != has_recovered
    assert ("after the model error" in text) != has_recovered
    job = await a.client.ask(requests.process("eval-1"))
    assert ("last model error" in exit_status_text(job)) != has_recovered


@simulated
async def test_batch_without_a_queue_does_not_wait_for_its_total(world):
    (a,) = await funded_cluster(world, "a")
    terms = {"count": 3, "parallel": 3, "total_spend_max": "0.10 USD"}
    batch = await world.submit(a, "eval", Script((Call(duration_s=30),)), kind="carried", **terms)
    await asyncio.sleep(5)
    assert (await world.status(batch)).reason
    await world.kill(batch)
    status = await world.status(batch)
    assert (status.outcome, status.batch.queued, status.reason) == (None, 0, None)


@simulated
async def test_paused_batch_is_not_called_finished(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    batch = await world.submit(a, "eval", Script((Sleep(3),)), count=3, parallel=1)
    await asyncio.sleep(1)
    await a.client.ask(requests.pause("eval"))
    assert exit_status_text(await world.wait(batch)).startswith("eval paused after ")


@simulated
async def test_job_that_ends_during_a_partition_is_no_longer_paused(world):
    (a,) = await funded_cluster(world, "a")
    await world.open_account(a, "lab", 80 * J)
    terms = {"kind": "command", "account": "lab", "funds": "5 J", "top_up": True}
    job = await world.submit(a, "job", Script((Sleep(2), *SPIN.steps)), **terms)
    await a.client.ask(requests.limit_account("lab", None))  # Waits until the job is replicated.
    world.nats.partition("a")
    await status_when(job, is_paused)
    await world.kill(job)
    assert not is_paused(await world.wait(job))
    world.nats.heal("a")
