"""The usage that a gateway leaves after a crash replaces the reservations, everywhere and once.

Every scenario ends with the simulation's check of the books, and with `maxwell audit`.
"""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.gateway.shared.usage_files import usage_files
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.state_dir import LATE_USAGE_DIR
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import total
from maxwell.records.segments import find_records
from maxwell.views.paid_replies import node_event_logs
from maxwell.views.saved_calls import read_calls
from support.simulation.audit import DAY_S
from support.simulation.keys import Key
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.sandbox_calls import start_overlapping_calls
from support.simulation.scenario import simulated
from support.simulation.shared_limits import granted
from support.simulation.steps import drain, funded_cluster, submit_as
from support.simulation.tasks import TaskBatch
from support.simulation.world import J, World

pytestmark = pytest.mark.slow

PRICE, BOUND = Amount(2 * J, 10_000), Amount(30 * J, 300_000)
SLOW = Call(PRICE, BOUND, duration_s=40)
QUICK = SLOW._replace(duration_s=0.1)
LIMITED = {"kind": "command", "funds": "1 J", "spend_max": "1 USD"}


async def lone_node(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    node.gateway_outlives_engine = True
    return node


async def crash_during_calls(world, node, job, count=1, *, down_s=0):
    await world.until(lambda: len(granted(job)) == count)
    await asyncio.sleep(2)
    node.crash()
    await asyncio.sleep(down_s)
    await node.start()


async def corrections(world, node):
    await world.until(lambda: not usage_files(node.state / LATE_USAGE_DIR))
    await asyncio.sleep(6)  # The usage of active jobs is sampled.


def amounts(status):
    """Returns the amount of a bill, and its unconfirmed part."""
    bill = total(status.models)
    unconfirmed = Amount(bill.unconfirmed_uj, bill.unconfirmed_microusd)
    return Amount(bill.energy_uj, bill.cost_microusd), unconfirmed


def times(count, amount):
    return Amount(count * amount.energy_uj, count * amount.cost_microusd)


async def reported(node):
    """Returns the cost in the daily report, and its unconfirmed part."""
    rows = [row for row in await node.client.usage() if not row.account.startswith("hosted:")]
    return sum(r.model_cost_microusd for r in rows), sum(r.unconfirmed_microusd for r in rows)


async def spent_today(node):
    return sum(one.spent_today_microusd for one in (await node.client.accounts()).values())


@pytest.mark.parametrize("down_s", [0, 60], ids=["after_boot", "before_boot"])
@pytest.mark.parametrize("payer", ["account", "grant"])
@simulated
async def test_job_and_payer_are_corrected(world, payer, down_s):
    node = await lone_node(world)
    if payer == "grant":
        options = {"grant": await world.make_grant(node, "100 J", spend_max="2 USD")}
    else:
        await world.open_account(node, "lab", 100 * J, spend_max="2 USD/day")
        options = {"account": "lab"}
    job = await world.submit(node, "j", Script((SLOW,)), **LIMITED, **options)
    await crash_during_calls(world, node, job, down_s=down_s)
    if not down_s:
        assert amounts(await world.status(job)) == (BOUND, BOUND)
        assert await spent_today(node) == BOUND.cost_microusd
    await corrections(world, node)

    status = await world.status(job)
    assert amounts(status) == (PRICE, NOTHING)
    assert PRICE.energy_uj <= status.used_uj == status.paid_credits < 3 * J
    assert node.ledger.balance(status.account) == 100 * J - status.paid_credits + income(node)
    assert await spent_today(node) == PRICE.cost_microusd
    assert await reported(node) == (PRICE.cost_microusd, 0)
    assert [call.cost_microusd for call in await node.client.calls(status.name)] == [10_000]
    if payer == "grant":  # The job's `spend_max` has made a sub-grant.
        names = list(node.ledger.grants.ancestry(status.account))
        assert [node.ledger.grants[name].spent_microusd for name in names] == [10_000] * 2


@pytest.mark.parametrize("restart", ["never", "lost"])
@pytest.mark.parametrize("count", [None, 2], ids=["job", "batch"])
@simulated
async def test_explanation_announces_the_correction(world, count, restart):
    node = await lone_node(world)
    terms = LIMITED | {"restart": restart} | ({"count": count, "parallel": count} if count else {})
    job = await world.submit(node, "j", Script((SLOW,)), **terms)
    await crash_during_calls(world, node, job, count or 1)
    calls = "2 model calls" if count else "1 model call"
    assert f"A crash has interrupted {calls}." in await node.client.ask(requests.why("j"))
    await corrections(world, node)
    assert "A crash has interrupted" not in await node.client.ask(requests.why("j"))


def income(node):
    rows = node.daemon.services.metrics.usage.days.load().values()
    return sum(row.basic_income_credits for row in rows if not row.payer)


@simulated
async def test_restarted_job_can_spend_what_is_refunded(world):
    node = await lone_node(world)
    script = Script((SLOW, Sleep(20), QUICK))
    terms = LIMITED | {"spend_max": "0.605 USD", "restart": "lost"}
    job = await world.submit(node, "j", script, **terms)
    await crash_during_calls(world, node, job)
    status = await world.wait(job)
    assert (status.exit_code, amounts(status)) == (0, (times(3, PRICE), NOTHING))
    assert [call.counted for call in await node.client.calls("j")] == [True] * 3
    await node.stop()
    calls = read_calls(node_event_logs(find_records(node.state)), "j", is_node=True)
    assert [call.cost_microusd for call in calls] == [10_000] * 3


@pytest.mark.parametrize("restart", ["never", "lost"])
@pytest.mark.parametrize("later", [QUICK, SLOW._replace(duration_s=90)], ids=["ended", "active"])
@simulated
async def test_batch_is_corrected(world, restart, later):
    node = await lone_node(world)
    terms = {"kind": "command", "funds": "1 J", "total_spend_max": "5 USD", "restart": restart}
    terms |= {"spend_max": "1 USD"}
    batch = await world.submit(node, "b", Script((SLOW,)), count=4, parallel=3, **terms)
    await world.until(lambda: len(granted(batch)) == 3)
    for job in (batch, *batch.members.values()):
        job.script = Script((later,))
    await crash_during_calls(world, node, batch, 3)
    await world.wait(batch)
    await corrections(world, node)

    status, count = await world.status(batch), 7 if restart == "lost" else 4
    assert amounts(status) == (times(count, PRICE), NOTHING)
    assert status.batch.total_spent_microusd == count * PRICE.cost_microusd
    assert status.used_uj == status.paid_credits
    results = [task.result for task in await node.client.tasks("b")]
    for rows in (results, [attempt for result in results for attempt in result.history]):
        assert sum(row.cost_microusd for row in rows) == count * PRICE.cost_microusd
        assert sum(row.energy_uj for row in rows) == status.used_uj
        assert not any(row.unconfirmed_microusd or row.unconfirmed_uj for row in rows)


@pytest.mark.parametrize("down_s", [0, 60], ids=["after_judge", "before_judge"])
@simulated
async def test_judge_that_continues_the_attempt_is_corrected(world, down_s):
    node = await lone_node(world)
    script = Script((SLOW._replace(is_awaited=False, is_ignored=True), Sleep(1)))
    options = {"parallel": 2, "judge": "simulated-judge", "spend_max": "1 USD"}
    batch = world.jobs["eval"] = TaskBatch({1: script, 2: script}, node, node, "command", options)
    await world.send(batch)
    await world.until(lambda: node.daemon.engine.model_calls.last_replies.in_flight == 2)
    for member in batch.members.values():  # Their programs have ended, but their calls have not.
        member.attempts[0].has_crashed = True
    await crash_during_calls(world, node, batch, 2, down_s=down_s)
    assert (await world.wait(batch)).batch.succeeded == 2
    await corrections(world, node)

    task, _ = await node.client.tasks("eval")
    assert (task.result.cost_microusd, task.result.unconfirmed_uj) == (PRICE.cost_microusd, 0)
    for name, count in (("eval", 2), ("eval-1", 1)):
        status = await node.client.ask(requests.process(name))
        assert amounts(status) == (times(count, PRICE), NOTHING)
        assert count * PRICE.energy_uj <= status.used_uj == status.paid_credits < count * 3 * J
    assert [call.counted for call in await node.client.calls("eval-1")] == [True]


@pytest.mark.parametrize("is_durable", [False, True])
@simulated
async def test_crash_during_the_correction_corrects_once(world, is_durable):
    node = await lone_node(world)
    grant = await world.make_grant(node, "100 J", spend_max="2 USD")
    job = await world.submit(node, "j", Script((QUICK, SLOW)), grant=grant, **LIMITED)
    await crash_during_calls(world, node, job, 2)
    await asyncio.sleep(20)
    node.fail_at_commit(node.crash, is_durable=is_durable)
    await world.until(lambda: not node.is_up)
    assert "usage" in usage_files(node.state / LATE_USAGE_DIR)[0].name
    await node.start()
    await corrections(world, node)

    status = await world.status(job)
    assert amounts(status) == (times(2, PRICE), NOTHING)
    assert len(await node.client.calls(status.name)) == 2
    (record,) = await node.client.ask(requests.grants())
    assert (record.spent_microusd, record.left_uj) == (20_000, 100 * J - status.paid_credits)
    assert await reported(node) == (20_000, 0)


@simulated
async def test_settlement_that_was_not_committed_is_corrected(world):
    node = await lone_node(world)
    job = await world.submit(node, "j", Script((Sleep(1), QUICK, Sleep(100))), **LIMITED)
    await world.until(lambda: granted(job), interval_s=0.001)
    node.pause("engine")
    await asyncio.sleep(1)
    node.crash()
    await node.start()
    await corrections(world, node)
    assert amounts(await world.status(job)) == (PRICE, NOTHING)


@pytest.mark.parametrize("fault", ["power", "damage"])
@simulated
async def test_reservation_stays_without_intact_usage(world, fault):
    node = await lone_node(world)
    job = await world.submit(node, "j", Script((SLOW,)), **LIMITED)
    await world.until(lambda: granted(job))
    if fault == "power":
        node.lose_power()
    else:
        node.crash()
        await asyncio.sleep(60)
        (file,) = usage_files(node.state / LATE_USAGE_DIR)
        file.write_bytes(file.read_bytes().replace(b":10000", b":10"))
    await node.start()
    await corrections(world, node)
    assert amounts(await world.status(job)) == (BOUND, BOUND)
    assert any("damaged" in line for line in world.trace) is (fault == "damage")
    assert not node.daemon.services.late_usage.is_awaited("j")
    assert "A crash has interrupted" not in await node.client.ask(requests.why("j"))


@simulated
async def test_namesake_keeps_its_own_unconfirmed_call(world):
    node = await lone_node(world)
    job = await world.submit(node, "j", Script((SLOW,)), **LIMITED)
    await crash_during_calls(world, node, job)
    node.gateway_outlives_engine = False
    namesake = world.define(node, "k", Script((SLOW,)), **LIMITED)
    await submit_as(namesake, "j")
    assert "A crash has interrupted" not in await node.client.ask(requests.why("j"))
    await crash_during_calls(world, node, namesake)
    await corrections(world, node)
    assert amounts(await node.client.ask(requests.process("j"))) == (BOUND, BOUND)
    assert await reported(node) == (310_000, 300_000)


@simulated
async def test_refund_goes_to_the_payer_of_a_grant_that_has_ended(world):
    node = await lone_node(world)
    await world.open_account(node, "lab", 100 * J)
    grant = await world.make_grant(node, "100 J", account="lab")
    job = await world.submit(node, "j", Script((SLOW,)), grant=grant, **LIMITED)
    await crash_during_calls(world, node, job)
    await world.revoke(node, grant)
    await asyncio.sleep(5)
    before = node.ledger.balance("lab")
    await corrections(world, node)
    assert node.ledger.balance("lab") - before == (BOUND - PRICE).energy_uj


@simulated
async def test_next_day_gets_no_refund(world):
    node = await lone_node(world)
    await world.open_account(node, "lab", 100 * J, spend_max="2 USD/day")
    await asyncio.sleep(DAY_S - node.clock.wall_s() % DAY_S - 20)
    job = await world.submit(node, "j", Script((SLOW,)), account="lab", **LIMITED)
    await crash_during_calls(world, node, job)
    await corrections(world, node)
    assert await spent_today(node) == 0
    assert [row.model_cost_microusd for row in await node.client.usage() if row.ended] == [10_000]


@simulated
async def test_key_that_is_in_use_again_is_corrected(world):
    node = await lone_node(world)
    grant = await world.make_grant(node, "100 J", spend_max="2 USD")
    key = Key(node, narrow(grant.token, Terms(cost_microusd=1_000_000)))
    key.payer = node, "default"
    key.send(SLOW)
    await asyncio.sleep(2)
    node.crash()
    await node.start()
    key.send(QUICK)
    await corrections(world, node)

    status = max(await node.client.ask(requests.processes(ended=True)), key=lambda one: one.pid)
    assert amounts(status) == (times(2, PRICE), NOTHING)
    assert [call.cost_microusd for call in await node.client.calls(status.name)] == [10_000] * 2
    (record,) = await node.client.ask(requests.grants())
    assert (record.spent_microusd, record.left_uj) == (20_000, 96 * J)
    await world.revoke(node, grant)


def test_call_of_a_sandbox_is_corrected_on_its_job():
    async def scenario(world):
        node, sandbox = await start_overlapping_calls(world)
        sandbox.owner.sandboxes.add(sandbox)
        node.gateway_outlives_engine = True
        await world.until(lambda: sandbox.calls.gateway.in_flight)
        await asyncio.sleep(0.5)
        node.crash()
        await node.start()
        await corrections(world, node)
        for name, count in (("box", 1), ("eval-1", 2)):
            status = await node.client.ask(requests.process(name))
            assert amounts(status) == (times(count, Call().price), NOTHING)
            assert [call.counted for call in await node.client.calls(name)] == [True] * count

    World().run(scenario)


@pytest.mark.parametrize("down_s", [0, 60], ids=["restart", "takeover"])
@pytest.mark.parametrize("runner", ["home", "peer"])
@pytest.mark.parametrize("count", [None, 2], ids=["job", "batch"])
@simulated
async def test_cluster_job_and_its_payer_are_corrected(world, count, runner, down_s):
    home, peer = await funded_cluster(world, "ab")
    node, other = (home, peer) if runner == "home" else (peer, home)
    node.gateway_outlives_engine = True
    await drain(other)
    terms = {"kind": "carried", "restart": "lost", "spend_max": "1 USD"}
    if count:
        terms |= {"count": count, "parallel": count, "total_spend_max": "5 USD"}
    job = await world.submit(home, "j", Script((SLOW._replace(duration_s=100),)), **terms)
    await crash_during_calls(world, node, job, count or 1, down_s=down_s)
    await world.wait(job)
    await corrections(world, node)

    invoice = times(2 * (count or 1), PRICE)
    assert amounts(await world.status(job)) == (invoice, NOTHING)
    assert await spent_today(home) == invoice.cost_microusd
    assert await reported(home) == (invoice.cost_microusd, 0)
