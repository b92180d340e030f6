"""A job's account pays for its model calls, and limits them, on whichever node the job runs."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import total
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.remote_calls import CENT, SLOW_CENT, reported, set_limit, spent_today
from support.simulation.scenario import simulated
from support.simulation.steps import (
    balance,
    drain,
    drained,
    funded_cluster,
    join,
    open_unaudited,
    settled,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

AGENT = {"kind": "carried", "restart": "lost"}


def invoice(batch):
    return sum(job.invoice_microusd for job in batch.members.values())


def nodes_of(batch):
    return {attempt.node.name for job in batch.members.values() for attempt in job.attempts}


@simulated
async def test_remote_call_counts_towards_the_daily_total_of_its_payer(world):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 1_000 * J)
    await b.client.ask(requests.limit_account("default", "0.001 USD/day"))
    await drain(a)
    job = await world.submit(a, "agent", Script((CENT,) * 3), kind="carried", account="lab")
    status = await world.wait(job)
    assert (status.node, job.invoice_microusd) == ("b", 30_000)
    assert not total(status.models).delayed, "the payer's answer is no wait for funds"
    await settled(a)
    assert await spent_today(a) == {"lab": 30_000}
    assert await reported(a) == (30_000, 0)


@pytest.mark.parametrize("funds", ["1 J", "15 J"])
@simulated
async def test_balance_stops_an_agent_at_the_same_call_wherever_it_runs(world, funds):
    a, b = await funded_cluster(world, "ab")
    results = []
    for node, other in ((a, b), (b, a)):
        name = f"on-{node.name}"
        await open_unaudited(a, name, "20 J")
        async with drained(other):
            script, terms = Script((CENT,) * 40), {"account": name, "funds": funds}
            job = await world.submit(a, name, script, kind="carried", **terms)
            status = await world.wait(job)
        await settled(a)
        assert status.node == node.name
        assert status.paid_credits == pytest.approx(20 * J - await balance(a, name), abs=J // 100)
        results.append((job.invoice_microusd, status.outcome, status.cause))
    assert results[0] == results[1]
    assert 70_000 <= results[0][0] <= 90_000


@simulated
async def test_executing_node_advances_nothing_for_calls(world):
    a = world.add_node("a", budget="100 kJ", cells=1)
    b = world.add_node("b", budget="2 J", cells=1)
    await join(a)
    await join(b)
    await world.open_account(a, "lab", 1_000 * J)
    await drain(a)
    terms = {"kind": "carried", "account": "lab", "funds": "1 J"}
    job = await world.submit(a, "agent", Script((CENT,) * 20), **terms)
    status = await world.wait(job)
    assert (status.node, status.exit_code, job.invoice_microusd) == ("b", 0, 200_000)
    await settled(a)
    assert await balance(a, "lab") == pytest.approx(960 * J, abs=J // 10)
    assert b.ledger.balance("default") > 19 * J // 10


@simulated
async def test_batch_under_a_daily_limit_uses_every_node_and_the_whole_limit(world):
    a, *_ = await world.cluster("a", "b", "c")
    await set_limit(world, a, 500_000)
    terms = AGENT | {"count": 30, "parallel": 12}
    batch = await world.submit(a, "agents", Script((SLOW_CENT,) * 3), **terms)
    status = await world.wait(batch)
    assert len(nodes_of(batch)) > 1
    assert invoice(batch) == 490_000, "the last call needs room for its reservation"
    assert "has spent 0.49" in (await world.wait(batch.member(30))).reason
    assert status.batch.succeeded + status.batch.failed == 30
    await settled(a)
    assert await spent_today(a) == {"default": 490_000}


@simulated
async def test_daily_limit_applies_to_a_remote_job_that_is_already_running(world):
    a, _ = await world.cluster("a", "b")
    await drain(a)
    job = await world.submit(a, "agent", Script((CENT, Sleep(3), CENT, CENT)), kind="carried")
    await world.until(lambda: job.invoice_microusd)
    await set_limit(world, a, 25_000)
    status = await world.wait(job)
    assert (status.node, total(status.models).refused, job.invoice_microusd) == ("b", 1, 20_000)


@simulated
async def test_batch_total_spans_the_cluster(world):
    a, *_ = await world.cluster("a", "b", "c")
    terms = AGENT | {"count": 60, "parallel": 12, "total_spend_max": "1 USD"}
    batch = await world.submit(a, "agents", Script((SLOW_CENT,) * 3), spend_max="0.05 USD", **terms)
    status = await world.wait(batch)
    assert (status.cause, status.batch.failed, status.batch.succeeded) == ("spend_max", 0, 33)
    assert invoice(batch) == total(status.models).cost_microusd == 990_000
    assert len(nodes_of(batch)) > 1


@simulated
async def test_report_and_record_keep_the_dollars_that_were_spent_on_a_lost_node(world):
    a, b = await world.cluster("a", "b")
    async with drained(a):
        job = await world.submit(a, "agent", Script((CENT, CENT, SLOW_CENT)), **AGENT)
        await world.until(lambda: job.invoice_microusd == 30_000)
    b.destroy()
    status = await world.wait(job)
    assert (status.exit_code, job.invoice_microusd) == (0, 60_000)
    bill = total(status.models)  # The second call took a lease of 12,000 + 3 * 10,000.
    assert (bill.cost_microusd, bill.unconfirmed_microusd) == (82_000, 42_000)
    await asyncio.sleep(5)
    assert await reported(a) == (82_000, 42_000)
    await a.client.remove(b)
    await settled(a)
    assert await reported(a) == (82_000, 42_000)
    assert await spent_today(a) == {"default": 82_000}


@simulated
async def test_unconfirmed_calls_are_corrected_when_their_node_returns(world):
    a, _b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 1_000 * J)
    await drain(a)
    job = await world.submit(a, "agent", Script((SLOW_CENT,)), kind="carried", account="lab")
    await world.until(lambda: job.invoice_microusd)
    world.nats.partition("b")
    await asyncio.sleep(20)
    assert await reported(a) == (12_000, 12_000)
    world.nats.clear_faults()
    await settled(a)
    assert await reported(a) == (10_000, 0)
    assert await spent_today(a) == {"lab": 10_000}


@pytest.mark.parametrize("lost", ["a", "b", "c"])
@simulated
async def test_limit_and_report_hold_when_any_node_is_destroyed(world, lost):
    nodes = await world.cluster("a", "b", "c")
    a, survivor = nodes[0], next(node for node in nodes if node.name != lost)
    await set_limit(world, a, 1_500_000)
    terms = AGENT | {"count": 60, "parallel": 15}
    batch = await world.submit(a, "agents", Script((SLOW_CENT,) * 3), **terms)
    await world.until(lambda: invoice(batch) >= 500_000, interval_s=0.001)
    world.nodes[lost].destroy()
    await asyncio.sleep(30)
    await survivor.client.remove(world.nodes[lost])
    progress = (await world.wait(batch, via=survivor)).batch
    assert (progress.succeeded + progress.failed, progress.cancelled) == (60, 0)
    await settled(survivor)
    cost, unconfirmed = await reported(survivor)
    assert cost - unconfirmed <= invoice(batch) <= cost <= 1_500_000
    assert cost > 1_500_000 - 12_000, "no call was refused while the limit had room"


@simulated
async def test_calls_count_once_after_a_home_was_cut_off(world):
    a, b, _ = await world.cluster("a", "b", "c")
    await set_limit(world, a, 10_000_000)
    await drain(a)
    terms = AGENT | {"count": 6, "parallel": 6}
    batch = await world.submit(a, "agents", Script((SLOW_CENT,) * 12), **terms)
    await world.until(lambda: invoice(batch) >= 100_000)
    world.nats.partition("a")
    await asyncio.sleep(40)
    world.nats.clear_faults()
    assert (await world.wait(batch, via=b)).batch.succeeded == 6
    await world.until(lambda: not b.daemon.services.ledgers._holdings.get("a"), interval_s=1)
    await settled(a)
    assert await reported(a) == (720_000, 0)
    assert await spent_today(a) == {"default": 720_000}


@simulated
async def test_remote_calls_take_turns_at_a_rate_limit_without_holding_funds(world):
    a, _ = await world.cluster("a", "b")
    await set_limit(world, a, 1_000_000)
    await drain(a)
    script = Script((SLOW_CENT._replace(slots=1),) * 2)
    jobs = [await world.submit(a, f"agent{n}", script, kind="carried") for n in range(2)]
    await asyncio.sleep(1)
    assert a.ledger.daily_limits.held_remotely["default"] == 12_000
    for job in jobs:
        assert (await world.wait(job)).exit_code == 0
    assert await reported(a) == (40_000, 0)


@simulated
async def test_revoked_reservation_ends_its_calls_and_frees_its_account(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    await drain(a)
    job = await world.submit(a, "agent", Script((SLOW_CENT,) * 3), kind="carried", account="lab")
    await world.until(lambda: job.invoice_microusd)
    for reservation in await a.client.reservations():
        await a.client.ask(requests.revoke_grant(reservation.id))
    await a.client.ask(requests.close_account("lab"))
    assert ((await world.wait(job)).outcome, job.invoice_microusd) == ("bankrupt", 10_000)
    assert await reported(a) == (12_000, 12_000)
    b.destroy()  # The invariants then expect no bill for its CPU time.


@simulated
async def test_call_waits_for_an_api_process_that_has_not_reached_nats_yet(world):
    a, b = await world.cluster("a", "b")
    await drain(a)
    job = await world.submit(a, "agent", Script((Sleep(2), CENT)), **AGENT)
    await world.running(job)
    world.nats.stop()
    b.crash_api()
    await asyncio.sleep(5)
    world.nats.start()
    assert (await world.wait(job)).exit_code == 0
    assert job.invoice_microusd == 10_000


@simulated
async def test_unsent_call_of_a_cut_off_home_is_refused_once_the_limit_is_spent(world):
    a, b = await world.cluster("a", "b")
    await set_limit(world, a, 100_000)
    large = Call(Amount(J, 40_000), Amount(J, 40_000), duration_s=0.1)
    async with drained(b):
        terms = {"kind": "carried", "spend_max": "1 USD"}
        stranded = await world.submit(a, "stranded", Script((Sleep(2), large)), **terms)
    await asyncio.sleep(1.5)
    world.nats.partition("a")
    await asyncio.sleep(30)
    agent = world.define(a, "agent", Script((CENT,) * 8), **AGENT)
    agent.options["account"] = "default@a"
    await world.wait(await world.send(agent, via=b), via=b)
    world.nats.heal("a")
    await asyncio.sleep(10)
    (bill,) = (await world.wait(stranded)).models
    assert (bill.calls, bill.failed, bill.refused) == (0, 0, 1)
    assert await spent_today(a) == {"default": 80_000}
