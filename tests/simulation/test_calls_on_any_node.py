"""Each scenario has the same result on the account's home, `a`, and on its peer."""

import asyncio
from itertools import count

import pytest

from maxwell.client import requests
from maxwell.gateway.shared.billing_ipc import Reserve, Split
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine import gateway
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.remote_calls import CENT, SLOW_CENT, reported, set_limit, spent_today
from support.simulation.scenario import simulated
from support.simulation.steps import balance, drain, funded_cluster, open_unaudited, settled
from support.simulation.world import MIDDAY_S, J

pytestmark = pytest.mark.slow

SPLIT_IDS = count(1_000)
on_either_node = pytest.mark.parametrize("where", ["a", "b"])


async def running_on(world, where, cluster):
    """Returns the home, and the only node that takes jobs."""
    a, b = await cluster
    await drain(b if where == "a" else a)
    return a, world.nodes[where]


async def split(node, job, energy_uj=None, cost_microusd=None):
    """Asks for a sub-budget as a job's program would, and returns whether it was granted."""
    await asyncio.sleep(1)
    calls = node.daemon.engine.processes.by_name[job.name].calls.gateway
    node.gateway._to_engine(
        calls.number, Split(next(SPLIT_IDS), 0, energy_uj, cost_microusd, "k", (True, True))
    )
    await asyncio.sleep(0.5)
    return len(calls._purses) > 1


@on_either_node
@simulated
async def test_paused_job_holds_nothing_of_a_limit(world, where):
    a, _ = await running_on(world, where, world.cluster("a", "b"))
    await set_limit(world, a, 100_000)
    script = Script((Call(Amount(J, 1_000), Amount(J, 60_000), duration_s=5),))
    first = await world.submit(a, "first", script, kind="carried")
    await world.until(lambda: first.invoice_microusd)
    paused = await world.submit(a, "paused", script, kind="carried")
    await asyncio.sleep(1.5)
    await world.pause(paused, a)
    last = await world.submit(a, "last", script, kind="carried")
    assert ((await world.wait(last)).exit_code, paused.invoice_microusd) == (0, 0)
    await world.resume(paused, a)
    assert ((await world.wait(paused)).exit_code, paused.invoice_microusd) == (0, 1_000)


@on_either_node
@simulated
async def test_calls_without_an_output_maximum_share_a_limit(world, where):
    a, _ = await running_on(world, where, world.cluster("a", "b"))
    await set_limit(world, a, 1_000_000)
    call = Call(Amount(J, 1_000), Amount(J, 10**6), duration_s=20, share=Amount(J, 10_000))
    scripts = [Script((Sleep(20 + n), call)) for n in range(4)]
    jobs = [await world.submit(a, f"j{n}", one, kind="carried") for n, one in enumerate(scripts)]
    for job in jobs:
        await world.wait(job)
    assert [job.attempts[0].granted[0].cost_microusd for job in jobs] == [10_000] * 4


@on_either_node
@pytest.mark.parametrize("cost_microusd", [600_000, 5_000_000])
@simulated
async def test_sub_budget_is_reserved_from_the_daily_limit(world, where, cost_microusd):
    a, node = await running_on(world, where, world.cluster("a", "b"))
    await set_limit(world, a, 1_000_000)
    job = await world.submit(a, "agent", Script((Sleep(3), CENT)), kind="carried")
    is_granted = await split(node, job, cost_microusd=cost_microusd)
    assert is_granted == (cost_microusd < 1_000_000)
    assert a.ledger.daily_limits.remaining_microusd("default") == 10**6 - is_granted * cost_microusd
    assert ((await world.wait(job)).exit_code, job.invoice_microusd) == (0, 10_000)


@on_either_node
@simulated
async def test_sub_budget_is_paid_from_the_account(world, where, monkeypatch):
    a, node = await running_on(world, where, funded_cluster(world, "ab"))
    await open_unaudited(a, "lab", "20 J")
    script = Script((Sleep(5), *(CENT,) * 30))
    job = await world.submit(a, "agent", script, kind="carried", account="lab", funds="1 J")
    assert not await split(node, job, 1_000 * J)
    assert await split(node, job, 11 * J)
    monkeypatch.setattr(
        gateway, "Reserve", lambda id_, _, *rest, **keys: Reserve(id_, 1, *rest, **keys)
    )
    await world.wait(job)
    await settled(a)
    assert job.invoice_microusd == 50_000
    assert await balance(a, "lab") == pytest.approx(10 * J, abs=J // 10)


@simulated
async def test_job_says_that_its_calls_wait_for_the_payer(world):
    a, b = await running_on(world, "b", world.cluster("a", "b"))
    job = await world.submit(a, "agent", Script((Sleep(2), CENT)), kind="carried")
    await world.running(job)
    a.destroy()
    await asyncio.sleep(19)
    assert any("calls wait until node a" in text for text in (await world.status(job, b)).warnings)
    status = await world.wait(job, b)
    assert (status.exit_code, status.warnings, job.invoice_microusd) == (0, (), 10_000)


@simulated
async def test_next_attempt_learns_of_a_limit_that_was_set_after_its_submission(world):
    a, b = await world.cluster("a", "b")
    await drain(a, b)
    job = await world.submit(a, "agent", Script((Sleep(5),)), kind="carried")
    await b.client.ask(requests.limit_account("default@a", "1 USD/day"))
    await drain(b, on=False)
    await world.running(job)
    assert b.daemon.engine.processes.by_name["agent"].config.has_home_limit


@simulated
async def test_unconfirmed_call_is_corrected_on_the_day_that_it_was_charged(world):
    world.unix_s = MIDDAY_S + 43_200 - 30
    a, _ = await running_on(world, "b", world.cluster("a", "b"))
    job = await world.submit(a, "agent", Script((SLOW_CENT,)), kind="carried")
    await world.until(lambda: job.invoice_microusd)
    world.nats.partition("b")
    await asyncio.sleep(40)
    world.nats.clear_faults()
    await settled(a)
    assert (await reported(a), await spent_today(a)) == ((10_000, 0), {"default": 10_000})
    assert all(row.model_cost_microusd >= 0 for row in await a.client.usage())
