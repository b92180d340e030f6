"""A job that ends during a model call is billed its true cost, and held calls cost it no time."""

import asyncio

import pytest

from maxwell.records.model_bill import total
from maxwell.views.status_text import AWAITING_REPLIES
from support.simulation.machine.programs import Call, Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster, running

pytestmark = pytest.mark.slow

SLOW = Call(duration_s=40)
TERMS = {"kind": "command", "spend_max": "1 USD"}


@pytest.mark.parametrize("names", ["a", "ab"])
@pytest.mark.parametrize("ending", ["killed", "deadline"])
@simulated
async def test_exit_waits_for_the_reply(world, names, ending):
    a, *peers = await funded_cluster(world, names, is_member=names == "ab")
    terms = TERMS | ({"deadline": "5 s"} if ending == "deadline" else {})
    if peers:
        await drain(a)
        terms["kind"] = "carried"
    job = await world.submit(a, "job", Script((SLOW, SLOW)), **terms)
    await world.running(job)
    for _ in range(2):  # A second kill does not skip the wait.
        await asyncio.sleep(10)
        if ending == "killed":
            await world.kill(job)
    status = await world.status(job)
    assert (status.outcome, status.state, status.reason) == (None, "blocked", AWAITING_REPLIES)
    assert not running(world)
    ended = await world.wait(job)
    bill = total(ended.models)
    assert (ended.outcome, ended.rent_credits) == (ending, status.rent_credits)
    assert (bill.calls, bill.cost_microusd) == (1, SLOW.price.cost_microusd)


@pytest.mark.parametrize("limit", ["slots", "funds"])
@pytest.mark.parametrize(("sleep_s", "outcome"), [(1, "finished"), (8, "deadline")])
@simulated
async def test_only_held_time_is_free(world, limit, sleep_s, outcome):
    (a,) = await funded_cluster(world, "a", is_member=False)
    call, terms = SLOW._replace(slots=1), TERMS
    if limit == "funds":
        grant = await world.make_grant(a, "1 kJ", spend_max="0.05 USD")
        call, terms = SLOW, {"kind": "command", "grant": grant, "funds": "20 J"}
    await world.running(await world.submit(a, "first", Script((call,)), **terms))
    script = Script((Sleep(1), call._replace(duration_s=3), Sleep(sleep_s)))
    ended = await world.wait(await world.submit(a, "held", script, deadline="10 s", **terms))
    assert (ended.outcome, ended.age_ms > 30_000) == (outcome, True)


@pytest.mark.parametrize(
    ("before", "sleep_s", "outcome"),
    [
        ((), 1, "finished"),
        ((), 12, "deadline"),
        ((SLOW._replace(is_awaited=False),), 1, "deadline"),
    ],
)
@simulated
async def test_only_the_wait_for_a_flex_tier_is_free(world, before, sleep_s, outcome):
    (a,) = await funded_cluster(world, "a", is_member=False)
    script = Script((*before, SLOW._replace(is_flex=True), Sleep(sleep_s)))
    ended = await world.wait(await world.submit(a, "job", script, deadline="10 s", **TERMS))
    assert ended.outcome == outcome


@pytest.mark.parametrize(("sleep_s", "outcome"), [(15, "finished"), (19, "deadline")])
@simulated
async def test_time_of_concurrent_discarded_replies_is_free_once(world, sleep_s, outcome):
    (a,) = await funded_cluster(world, "a", is_member=False)
    trial = Call(duration_s=7, is_awaited=False, is_discarded=True)
    script = Script((trial, trial, *[Sleep(1)] * sleep_s))
    ended = await world.wait(await world.submit(a, "job", script, deadline="10 s", **TERMS))
    assert (ended.outcome, total(ended.models).discarded) == (outcome, 2)


@simulated
async def test_job_that_computes_beside_a_held_call_times_out(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    call = SLOW._replace(slots=1)
    await world.running(await world.submit(a, "first", Script((call,)), **TERMS))
    script = Script((Sleep(1), call._replace(is_awaited=False), Compute(99)))
    ended = await world.wait(await world.submit(a, "busy", script, deadline="5 s", **TERMS))
    assert (ended.outcome, total(ended.models).calls) == ("deadline", 0)
    assert ended.age_ms < 7_000


@simulated
async def test_stalled_stream_is_the_reason_until_it_ends(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    job = await world.submit(a, "job", Script((SLOW, SLOW)), **TERMS)
    await asyncio.sleep(5)
    (entry,) = a.daemon.engine.processes
    entry.calls.on_silence("gpt-5", 420)
    assert "gpt-5 that has been silent for 7 min" in (await world.status(job)).reason
    await asyncio.sleep(SLOW.duration_s)
    status = await world.status(job)
    assert status.reason is None
    assert any("sent nothing for 7 min" in text for text in status.warnings)


@simulated
async def test_call_that_was_never_sent_is_not_counted(world):
    a, _ = await funded_cluster(world, "ab")
    terms = TERMS | {"kind": "carried", "restart": "lost", "deadline": "5 s"}
    job = await world.submit(a, "job", Script((Sleep(2), SLOW)), **terms)
    attempt = await world.running(job)
    await asyncio.sleep(1)
    world.nats.partition(attempt.node.name)
    await world.until(lambda: not attempt.is_running)
    world.nats.heal(attempt.node.name)
    assert (attempt.asked, attempt.calls) == (1, [])
    assert total((await world.wait(job)).models).calls == 0
