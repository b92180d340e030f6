"""A node approves model calls itself, within the funds that their account has leased to it."""

import asyncio
from unittest.mock import patch

import pytest

from maxwell.cluster.jobs import call_reports
from maxwell.cluster.jobs.remote_billing import RemoteBilling
from maxwell.node.replication.exporter import INCOME_INTERVAL_S
from maxwell.node.services.remote_call_queue import RemoteCallQueue
from maxwell.records.call_approvals import LEASE_AHEAD_S, REPORT_INTERVAL_S, SILENCE_S
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.money import (
    check_all,
    come_back,
    dollars,
    invoice,
    job_bill,
    lab_bill,
    lab_cluster,
    leave,
    limit_lab,
    task_list,
)
from support.simulation.scenario import simulated
from support.simulation.steps import drain
from support.simulation.task_batches import results

pytestmark = pytest.mark.slow
PRICE, BOUND = 10_000, 30_000
CALL = Call(Amount(1_000, PRICE), Amount(3_000, BOUND), duration_s=1)
AGENT = {"kind": "carried", "account": "lab", "funds": "10 J"}


async def remote_lab(world, limit_microusd=100_000_000):
    a, b = await lab_cluster(world, "ab")
    await limit_lab(a, limit_microusd)
    await drain(a)
    return a, b


@pytest.mark.parametrize("limit", ["total_spend_max", "spend_max"])
@simulated
async def test_calls_within_a_lease_need_few_writes(world, limit):
    a, _ = await remote_lab(world)
    terms = {"restart": "lost", limit: "50 USD"}
    batch = await world.send(task_list(a, [Script((CALL,) * 30)] * 6, **terms))
    await asyncio.sleep(12)
    writes, before = [], invoice(world)
    world.store_listeners.append(lambda subject, _data: writes.append(subject))
    await asyncio.sleep(16)
    # Heartbeats, and the CPU time in the ledger of node b, do not depend on calls.
    writes_for_calls = [one for one in writes if ".node." not in one and ".ledger.b" not in one]
    assert len(writes_for_calls) <= 0.2 * (invoice(world) - before) / PRICE, writes
    assert any(".job." in one for one in writes) == (limit == "spend_max")
    await world.wait(batch)
    assert await job_bill(batch, a) == (180, 180 * PRICE, 0)
    await check_all(world)


@pytest.mark.parametrize("how", ["partition", "crash"])
@simulated
async def test_calls_continue_while_the_account_is_unreachable(world, how):
    a, _ = await remote_lab(world)
    job = await world.submit(a, "agent", Script((CALL,) * 25), **AGENT)
    await asyncio.sleep(12)
    await leave(a, how)
    before = invoice(world)
    await asyncio.sleep(10)
    assert invoice(world) - before >= 9 * PRICE
    await come_back(a)
    await world.wait(job)
    await check_all(world)


@simulated
async def test_lost_node_costs_at_most_its_lease(world):
    a, b = await remote_lab(world)
    batch = await world.send(task_list(a, [Script((CALL,) * 99)] * 2))
    await asyncio.sleep(22)
    await leave(b, "partition")
    await asyncio.sleep(SILENCE_S)
    at_expiry = invoice(world)
    await world.wait(batch)
    assert invoice(world) == at_expiry
    _, whole, unconfirmed = await lab_bill(a)
    assert whole - unconfirmed < invoice(world) <= whole
    assert unconfirmed <= 2 * (BOUND + LEASE_AHEAD_S * PRICE)
    assert await job_bill(batch, a) == await lab_bill(a)


@simulated
async def test_call_gets_the_funds_of_an_idle_lease(world):
    a, _ = await remote_lab(world, 1_000_000)
    await world.submit(a, "idle", Script((CALL, Sleep(8), CALL, Sleep(99))), **AGENT)
    await asyncio.sleep(12)
    assert a.ledger.daily_limits.held_remotely["lab"] > BOUND
    rest = Amount(0, 1_000_000 - 2 * PRICE)
    job = await world.submit(a, "large", Script((Call(rest, rest, 0.1),)), **AGENT)
    await asyncio.wait_for(world.wait(job), REPORT_INTERVAL_S + 3)
    assert invoice(world) == 1_000_000


@simulated
async def test_idle_lease_returns(world):
    a, _ = await remote_lab(world)
    await world.submit(a, "idle", Script((*[CALL] * 3, Sleep(99))), **AGENT)
    await asyncio.sleep(7 + REPORT_INTERVAL_S)
    assert a.ledger.daily_limits.remaining_microusd("lab") == 100_000_000 - 3 * PRICE


@simulated
async def test_new_limit_ends_a_lease_with_the_next_report(world):
    a, _ = await lab_cluster(world, "ab")
    await drain(a)
    job = await world.submit(a, "agent", Script((CALL,) * 99), **AGENT)
    await asyncio.sleep(10)
    await limit_lab(a, PRICE)
    world.audit.on_daily_limit(a, "lab", invoice(world) + REPORT_INTERVAL_S * PRICE + BOUND)
    assert (await world.wait(job)).cause == "spend_max"


@simulated
async def test_total_for_half_of_a_batch_goes_to_tasks_that_finish(world):
    a, *_ = await lab_cluster(world, "abc")
    lengths = [world.plan.randint(4, 16) for _ in range(120)]
    limit, scripts = sum(lengths) * PRICE // 2, [Script((CALL,) * n) for n in lengths]
    batch = await world.send(task_list(a, scripts, parallel=24, total_spend_max=dollars(limit)))
    await world.wait(batch)
    assert len({one.node for job in batch.members.values() for one in job.attempts}) == 3
    finished = sum(t.cost_microusd for t in await results(batch, a) if t.outcome == "succeeded")
    assert 0.95 * limit <= finished <= invoice(world) <= limit


@simulated
async def test_lease_below_a_call_in_flight_causes_no_extra_reports(world):
    a, _ = await remote_lab(world, 2 * BOUND)
    long = Call(Amount(1_000, PRICE), Amount(3_000, BOUND), duration_s=3 * REPORT_INTERVAL_S)
    answer = RemoteCallQueue.answer
    with patch.object(RemoteCallQueue, "answer", autospec=True, side_effect=answer) as answers:
        await world.wait(await world.submit(a, "agent", Script((CALL, long)), **AGENT))
    assert invoice(world) == 2 * PRICE
    assert answers.call_count <= 15


SLOW_AGENT = Script((CALL, CALL, *(Sleep(2), CALL) * 2, *(Sleep(7), CALL) * 7))


@simulated
async def test_job_that_has_spent_nothing_only_renews_its_lease(world):
    a, _ = await remote_lab(world)
    job = await world.submit(a, "agent", SLOW_AGENT, **AGENT)
    await asyncio.sleep(30)
    answer, before = RemoteCallQueue.answer, invoice(world)
    with patch.object(RemoteCallQueue, "answer", autospec=True, side_effect=answer) as answers:
        await asyncio.sleep(32)
    assert answers.call_count <= (invoice(world) - before) / PRICE + 1
    await world.wait(job)
    await check_all(world)


@simulated
async def test_renewals_keep_a_long_call_from_being_written_off(world):
    a, _ = await remote_lab(world)
    await world.submit(a, "agent", Script((CALL, CALL, CALL._replace(duration_s=99))), **AGENT)
    await asyncio.sleep(SILENCE_S + 3 * REPORT_INTERVAL_S)
    assert await lab_bill(a) == (2, 2 * PRICE, 0)


@simulated
async def test_slow_answers_do_not_add_up(world, monkeypatch):
    a, _ = await remote_lab(world)
    await world.send(task_list(a, [Script((CALL,) * 99)] * 6))
    await asyncio.sleep(10)
    approve = RemoteBilling.approve

    async def approve_slowly(*args):
        await asyncio.sleep(3)
        return await approve(*args)

    monkeypatch.setattr(call_reports, "GROUP_ITEMS_MAX", 1)
    monkeypatch.setattr(RemoteBilling, "approve", approve_slowly)
    for _ in range(SILENCE_S + 2 * REPORT_INTERVAL_S):
        await asyncio.sleep(1)
        assert (await lab_bill(a))[2] == 0


@simulated
async def test_income_of_a_node_that_runs_jobs_needs_few_writes(world):
    a, _ = await world.cluster("a", "b")
    await drain(a)
    await world.submit(a, "idle", Script((Sleep(99),)), kind="carried")
    await asyncio.sleep(5)
    writes = []
    world.store_listeners.append(lambda subject, _data: writes.append(subject))
    await asyncio.sleep(INCOME_INTERVAL_S)
    assert 1 <= sum(".ledger.b" in one for one in writes) <= 2
