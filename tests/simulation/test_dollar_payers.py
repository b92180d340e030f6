"""Accounts and grants that have only a dollar limit, and raising a grant's limits."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import GrantLimit, NewGrant
from maxwell.records.limit_pairs import UNLIMITED_UJ
from support.simulation.machine.programs import Call, Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import (
    SHORT,
    SPIN,
    await_holder,
    balance,
    drain,
    funded_cluster,
    join,
    open_unaudited,
    refused,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

AGENT = Script((Compute(0.1), Call(), Call(), Call()))
CENT = Call().price.cost_microusd
PAYERS = pytest.mark.parametrize("kind", ["grant", "account"])


async def payer(node, kind, name="lab"):
    """Returns the options of a command that a new dollar-only payer funds."""
    if kind == "account":
        await open_unaudited(node, name, "0 J", spend_max="5 USD/day")
        node.world.dollar_accounts.add(name)
        return {"kind": "command", "account": name}
    return {"kind": "command", "grant": await node.world.make_grant(node, None, spend_max="5 USD")}


async def raise_limits(node, grant, token="", **limits):
    call = requests.limit_grant(GrantLimit(grant=grant.id, **limits))
    status = await node.client.ask(call, grant=token)
    grant.cost_microusd = status.cost_microusd
    return status


def cpu_s(jobs):
    return sum(one.slot.cpu_ns for job in jobs for one in job.attempts if one.slot) / 1e9


@pytest.mark.parametrize(("kind", "supply"), [("grant", {}), ("account", {"budget": "1 MJ"})])
@simulated
async def test_hundred_jobs_get_no_more_cpu_time_than_two(world, kind, supply):
    (a,) = await world.cluster("a", is_member=False, **supply)
    groups = []
    for name, count in (("few", 2), ("many", 100)):
        terms = await payer(a, kind, name) | {"spend_max": "1 USD"}
        groups.append([await world.submit(a, f"{name}{i}", SPIN, **terms) for i in range(count)])
    before = [*map(cpu_s, groups)]
    await asyncio.sleep(90)
    few, many = (cpu_s(jobs) - start for jobs, start in zip(groups, before, strict=True))
    assert 70 < many <= few, (many, few)
    assert all(attempt.is_running for jobs in groups for job in jobs for attempt in job.attempts)


@PAYERS
@simulated
async def test_payer_without_competitors_uses_every_core(world, kind):
    (a,) = await world.cluster("a", is_member=False)
    terms = await payer(a, kind) | {"top_up": True}  # As for a sandbox.
    jobs = [await world.submit(a, f"j{i}", SPIN, **terms) for i in range(2)]
    await asyncio.sleep(60)
    assert cpu_s(jobs) > 118


@PAYERS
@simulated
async def test_half_of_a_budget_remains_even_after_a_restart(world, kind):
    (a,) = await world.cluster("a", is_member=False, budget="200 J")
    terms = await payer(a, kind)
    status = await world.wait(await world.submit(a, "spin", SPIN, **terms))
    assert status.outcome == "bankrupt"
    assert status.energy_uj > 90 * J
    await a.stop()
    await a.start()
    with refused("MX1301", "keeps the rest"):
        await world.submit(a, "more", SPIN, funds="20 J", **terms)
    assert await balance(a, "default") >= 100 * J


@simulated
async def test_funding_account_keeps_a_share_of_a_small_income(world):
    (a,) = await world.cluster("a", is_member=False, power="8 W")
    terms = await payer(a, "grant")
    jobs = [await world.submit(a, f"j{i}", SPIN, **terms) for i in range(8)]
    await asyncio.sleep(20)
    own = await world.submit(a, "own", Script((Compute(5),)), kind="command")
    assert (await world.wait(own)).exit_code == 0
    assert all(job.attempts[0].is_running for job in jobs)


@PAYERS
@simulated
async def test_model_energy_is_not_charged_after_a_crash_or_a_takeover(world, kind):
    a, b = await funded_cluster(world, "ab")
    terms = await payer(a, kind)
    a.crash()
    await join(a)
    before = await balance(a, "default")
    status = await world.wait(await world.submit(a, "first", AGENT, **terms))
    await asyncio.sleep(10)
    assert status.models[0].cost_microusd == 3 * CENT
    assert 0 < before - await balance(a, "default") < 2 * J < status.models[0].energy_uj
    await a.stop()
    await await_holder(b)
    second = await world.submit(a, "second", AGENT, via=b, **terms)
    assert (await world.wait(second, b)).exit_code == 0


@simulated
async def test_account_pays_for_a_batch_and_a_long_job_on_another_node(world):
    a, b = await funded_cluster(world, "ab")
    terms = await payer(a, "account") | {"kind": "carried"}
    batch = await world.submit(a, "batch", AGENT, count=6, parallel=3, **terms)
    assert (await world.wait(batch)).batch.succeeded == 6
    await drain(a)
    job = await world.submit(a, "long", Script((Compute(60), Call())), **terms)
    assert ((await world.wait(job)).exit_code, job.attempts[0].node) == (0, b)


@simulated
async def test_funding_an_account_limits_its_energy(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = await payer(a, "account")
    await world.wait(await world.submit(a, "short", SHORT, **terms))
    funded = await a.client.ask(requests.fund_account("lab", "30 J"))
    assert (funded.balance_credits, funded.is_dollar_only) == (30 * J, False)
    assert (await world.wait(await world.submit(a, "spin", SPIN, **terms))).energy_uj <= 30 * J


@pytest.mark.parametrize("energy", ["30 J", None])
@simulated
async def test_holder_cannot_escape_an_energy_limit(world, energy):
    (a,) = await funded_cluster(world, "a", is_member=False)
    grant = await world.make_grant(a, energy, spend_max="1 USD")
    if energy is None:
        grant.token = narrow(grant.token, Terms(energy_uj=30 * J))
    grant.token = narrow(grant.token, Terms(energy_uj=UNLIMITED_UJ, cost_microusd=CENT))
    status = await world.wait(await world.submit(a, "spin", SPIN, kind="command", grant=grant))
    assert status.outcome == "bankrupt"
    assert 20 * J < status.energy_uj <= 30 * J
    with refused("MX1620"):
        await raise_limits(a, grant, grant.token, spend_max="2 USD")
    with refused("MX1620"):
        await a.client.ask(requests.make_grant(NewGrant(spend_max="1 USD")), grant=grant.token)


@simulated
async def test_raised_limits_apply_to_the_same_token(world):
    a, b = await funded_cluster(world, "ab")
    grant = await world.make_grant(a, "1 J", spend_max="0.01 USD")
    await raise_limits(b, grant, energy="20 kJ")
    with refused("MX1006", "can only be raised"):
        await raise_limits(b, grant, energy="30 kJ", spend_max="0.001 USD")
    await a.stop()
    await await_holder(b)
    await raise_limits(b, grant, energy="25 kJ", spend_max="1 USD")
    await join(a)
    await await_holder(a, b)
    job = await world.submit(a, "agent", AGENT, kind="command", grant=grant)
    assert (await world.wait(job)).exit_code == 0
    ended = await world.revoke(a, grant)
    assert (ended.energy_uj, ended.spent_microusd) == (25_000 * J, 3 * CENT)


@simulated
async def test_grant_warns_if_its_energy_would_end_far_sooner(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    for energy, count in (("8 kJ", 1), ("50 kJ", 0), (None, 0)):
        made = await a.client.ask(requests.make_grant(NewGrant(energy=energy, spend_max="0.1 USD")))
        assert len(made.warnings) == count
    with refused("MX1003", "missing limit"):
        await a.client.ask(requests.make_grant(NewGrant()))


@simulated
async def test_holder_cannot_hoard_savings_in_a_job(world):
    (a,) = await world.cluster("a", is_member=False, budget="1 MJ")
    terms = await payer(a, "grant")
    job = await world.submit(a, "refilled", SPIN, **terms)
    await world.submit(a, "fixed", SPIN, funds="100 J", **terms)
    await asyncio.sleep(1)
    status = await a.client.ask(requests.fund("refilled", "400 kJ"), grant=job.token)
    assert status.default_budget_uj == 410_000 * J
    assert await balance(a, "default") > 999_000 * J
    with refused("MX1301", "only a dollar limit"):
        await a.client.ask(requests.fund("fixed", "150 J"), grant=job.token)
    status = await a.client.ask(requests.fund("fixed", "50 J"), grant=job.token)
    assert status.balance_credits > 100 * J


@simulated
async def test_refused_grant_leaves_the_funding_account_alone(world):
    (a,) = await world.cluster("a", is_member=False, budget="1 MJ")
    await payer(a, "account")
    with refused("MX1301", "has 500 kJ"):
        await a.client.ask(requests.make_grant(NewGrant(energy="2 MJ", account="lab")))
    await asyncio.sleep(1)
    assert await balance(a, "lab") == 0


@simulated
async def test_funding_resumes_a_job_that_has_used_its_default_budget(world, monkeypatch):
    monkeypatch.setattr("maxwell.config.processes.CPU_BUDGET_UJ_DEFAULT", 30 * J)
    (a,) = await world.cluster("a", is_member=False)
    terms = await payer(a, "account") | {"on_broke": "pause"}
    job = await world.submit(a, "job", Script((Compute(30),)), **terms)
    await asyncio.sleep(40)
    assert (await world.status(job)).paused
    await a.client.ask(requests.fund("job", "10 kJ"))
    assert (await world.wait(job)).exit_code == 0
