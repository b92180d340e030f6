"""A soft limit stops only new calls. The bills are compared with the provider's invoice."""

import asyncio
import random

import pytest

from maxwell.batch.views.summary import explain_batch, short_bill
from maxwell.client import requests
from maxwell.engine.drivers.model_calls.retries import REFUSED_NS
from maxwell.gateway.shared.billing_ipc import Forecast
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import total
from maxwell.records.overruns import soft_overrun_text
from maxwell.units import NS_PER_S
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.money import (
    ESCALATE,
    JUDGE,
    check_all,
    dollars,
    invoice,
    job_bill,
    lab_cluster,
    limit_lab,
    start_retry,
    task_list,
)
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster

pytestmark = pytest.mark.slow

GPT_5 = Forecast(input_microusd=250, output_microusd=10_000_000, longest=128_000)
SHORT_TOKENS, LONG_TOKENS = 20, 5_000
PLACES = ["node", "cluster"]


def call_of(tokens, duration_s=2):
    price, bound = (Amount(1_000, GPT_5.cost_microusd(n)) for n in (tokens, GPT_5.longest))
    return Call(price, bound, duration_s, forecast=GPT_5, output_tokens=tokens)


CALL = call_of(LONG_TOKENS)
PRICE = CALL.price.cost_microusd


def soft(**limits):
    return {"soft_limit": True} | {key: dollars(microusd) for key, microusd in limits.items()}


async def start(world, place):
    """Returns the payer's node, and the terms of a job that runs there or on another node."""
    if place == "node":
        (a,) = await funded_cluster(world, "a", is_member=False)
        await world.open_account(a, "lab", 1_000_000_000)
        return a, {"kind": "command", "account": "lab", "funds": "1 J"}
    a, _ = await lab_cluster(world, "ab")
    await drain(a)
    return a, {"kind": "carried", "account": "lab", "funds": "1 J"}


@pytest.mark.parametrize("place", PLACES)
@simulated
async def test_job_is_refused_only_once_it_has_spent_its_limit(world, place):
    a, terms = await start(world, place)
    terms |= soft(spend_max=2 * PRICE + 1)
    for calls, outcome in ((3, "finished"), (4, "bankrupt")):
        script = Script((CALL,) * calls + (Sleep(2 * REFUSED_NS / NS_PER_S),))
        job = await world.submit(a, f"agent{calls}", script, **terms)
        status = await world.wait(job)
        bill = total(status.models)
        assert (status.outcome, job.invoice_microusd) == (outcome, 3 * PRICE)
        assert (bill.cost_microusd, bill.overrun_microusd) == (3 * PRICE, PRICE - 1)
        assert f"warning: {soft_overrun_text(PRICE - 1)}" in short_bill(status)
    await check_all(world)


@pytest.mark.parametrize("limit", ["spend_max", "total_spend_max"])
@simulated
async def test_refused_job_is_not_stopped_before_it_has_used_its_replies(world, limit):
    a, _ = await start(world, "node")
    grace_s = REFUSED_NS / NS_PER_S
    long = call_of(SHORT_TOKENS, 2 * grace_s)._replace(is_awaited=False, is_ignored=True)
    script = Script((long, CALL, long, Sleep(10 * grace_s)))
    batch = task_list(a, [script], funds="1 J", **soft(**{limit: PRICE // 2}))
    batch.kind = "command"
    started_s = world.loop.time()
    status = await world.wait(await world.send(batch))
    assert total(status.models).refused == 1
    assert 3 * grace_s <= world.loop.time() - started_s < 4 * grace_s  # The clock is simulated.
    assert total(status.models).cost_microusd == PRICE + long.price.cost_microusd


@pytest.mark.parametrize("place", PLACES)
@simulated
async def test_job_pauses_at_its_limit_and_continues_after_a_raise(world, place):
    a, terms = await start(world, place)
    terms |= soft(spend_max=PRICE + 1) | {"on_spend_max": "pause", "funds": "100 J"}
    job = await world.submit(a, "agent", Script((CALL,) * 3), **terms)
    await asyncio.sleep(15)
    assert job.invoice_microusd == 2 * PRICE
    await a.client.ask(requests.fund("agent", None, spend_max=dollars(2 * PRICE + 1)))
    assert (await world.wait(job)).outcome == "finished"
    assert await job_bill(job, a) == (3, 3 * PRICE, 0)


@pytest.mark.parametrize(
    ("place", "agents", "tokens"),
    [
        ("node", 20, SHORT_TOKENS),
        ("cluster", 6, LONG_TOKENS),
        ("node", 150, SHORT_TOKENS),
        ("node", 150, LONG_TOKENS),
    ],
)
@simulated
async def test_total_of_twice_the_cost_delays_nothing(world, place, agents, tokens):
    a, terms = await start(world, place)
    terms |= {"count": agents, "parallel": agents, "has_default_parallel": True}
    call, durations_s = call_of(tokens), []
    cost = 4 * agents * call.price.cost_microusd
    for name, limits in (("soft", soft(total_spend_max=2 * cost)), ("free", {})):
        started_s = world.loop.time()
        batch = await world.submit(a, name, Script((call,) * 4), **terms, **limits)
        status = await world.wait(batch)
        durations_s.append(world.loop.time() - started_s)
        bill = total(status.models)
        assert (bill.cost_microusd, bill.overrun_microusd, bill.delayed) == (cost, 0, 0)
    assert durations_s[0] <= 1.15 * durations_s[1]  # The clock is simulated.


@pytest.mark.parametrize(
    ("place", "agents", "tokens"),
    [
        ("node", 12, LONG_TOKENS),
        ("cluster", 12, LONG_TOKENS),
        ("node", 150, SHORT_TOKENS),
        ("node", 150, LONG_TOKENS),
        ("cluster", 50, LONG_TOKENS),
    ],
)
@simulated
async def test_total_of_half_the_cost_finishes_tasks_with_little_excess(
    world, place, agents, tokens
):
    a, terms = await start(world, place)
    rng = random.Random(1)
    scales = [[rng.uniform(0.5, 1.5) for _ in range(4)] for _ in range(agents)]
    calls = [tuple(call_of(int(tokens * scale), 2 * scale) for scale in row) for row in scales]
    limit = sum(call.price.cost_microusd for row in calls for call in row) // 2
    batch = task_list(a, list(map(Script, calls)), funds="1 J", **soft(total_spend_max=limit))
    batch.kind = terms["kind"]
    status = await world.wait(await world.send(batch))
    bill, excess = total(status.models), invoice(world) - limit
    assert bill.cost_microusd == invoice(world)
    assert status.batch.succeeded >= agents // 10
    assert 0 < excess < 0.15 * limit
    assert soft_overrun_text(excess) in explain_batch(status)
    assert bill.overrun_microusd == excess or place == "cluster"
    await check_all(world)


@pytest.mark.parametrize("options", [JUDGE, ESCALATE], ids=["judge", "escalate"])
@simulated
async def test_tasks_beyond_their_limits_are_solved_and_the_rest_resume(world, options):
    a, _ = await start(world, "cluster")
    limits = soft(spend_max=PRICE // 2, total_spend_max=PRICE + 1)
    batch = await world.send(task_list(a, [Script((CALL,))] * 3, parallel=1, **limits, **options))
    assert (await world.wait(batch)).batch.succeeded == 2
    await start_retry(batch, a, total_spend_max=dollars(2 * PRICE + 1))
    assert (await world.wait(batch)).batch.succeeded == 3
    assert invoice(world) == 3 * PRICE


@pytest.mark.parametrize("place", PLACES)
@simulated
async def test_later_daily_limit_is_hard(world, place):
    a, terms = await start(world, place)
    script = Script((CALL,) * 60)
    job = await world.submit(a, "agent", script, **terms, **soft(spend_max=1_000 * PRICE))
    await asyncio.sleep(9)
    await limit_lab(a, 9 * PRICE + CALL.bound.cost_microusd)
    status = await world.wait(job)
    assert (job.invoice_microusd, total(status.models).blocker) == (10 * PRICE, "daily")
    assert job.attempts[0].granted[-1] == CALL.bound


@simulated
async def test_crash_bills_the_expected_cost_and_the_limit_spans_the_restart(world):
    a, terms = await start(world, "node")
    terms |= soft(spend_max=3 * PRICE) | {"restart": "always"}
    job = await world.submit(a, "agent", Script((CALL,) * 9), **terms)
    await asyncio.sleep(3)
    a.crash()
    await a.start()
    await asyncio.sleep(30)
    expected = GPT_5.cost_microusd(LONG_TOKENS * 3 // 2)
    assert await job_bill(job, a) == (3, 2 * PRICE + expected, expected)
    assert job.invoice_microusd == 3 * PRICE
