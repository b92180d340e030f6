"""After the loss of a node, a batch has one bill, and the advised retry completes it."""

import asyncio
import shutil

import pytest

from maxwell.batch.views.advice import ending_hint
from maxwell.client import requests
from maxwell.records.call_approvals import SILENCE_S
from maxwell.records.model_bill import total
from support.simulation.machine.gateway import OUTPUT_TOKENS, ScriptedGateway
from support.simulation.machine.programs import Script, Sleep
from support.simulation.one_bill import assert_one_bill
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    await_holder,
    drain,
    drained,
    funded_cluster,
    join,
    refused,
    retire,
    running,
    settled,
    status_when,
    stored_rows,
)
from support.simulation.task_batches import CALL, FAIL, define, results, retry

pytestmark = pytest.mark.slow
TASKS = 2
LOSSES = [
    (victim, fault, restart, writes)
    for victim in "ab"
    for fault in ("destroy", "crash", "pause")
    for restart in ("never", "lost")
    for writes in range(6)
]


@pytest.mark.parametrize(("victim", "fault", "restart", "writes"), LOSSES)
@simulated
async def test_batch_tasks_and_account_agree(world, victim, fault, restart, writes):
    """The node fails at one of the writes to NATS that settle a call and reserve the next."""
    a, b = await funded_cluster(world, "ab", cells=TASKS)
    lost, other = (a, b) if victim == "a" else (b, a)
    batch = define(world, a, Script((CALL,) * 4), TASKS, restart=restart, total_spend_max="5 USD")
    async with drained(other):
        await world.send(batch)
        await world.until(lambda: len(running(world)) == TASKS)
    await world.until(lambda: batch.members[1].invoice_microusd > CALL.price.cost_microusd)
    await asyncio.sleep(CALL.duration_s / 2)
    seen = []

    def fail(subject, _data):
        seen.append(subject)
        if len(seen) == writes + 1:
            getattr(lost, fault)()

    world.store_listeners.append(fail)
    await world.until(lambda: len(seen) > writes)
    await await_holder(other)
    await world.wait(batch, other)
    await assert_one_bill(batch, other)

    lost.resume()
    await (other.client.remove(lost) if fault == "destroy" else join(lost))
    await await_holder(other if fault == "destroy" else a, other)
    status = await status_when(batch, lambda status: not status.batch.silent_nodes, other)
    await assert_one_bill(batch, other)
    if status.batch.failures.get("node_lost"):
        assert (await retry(batch, other)).batch.succeeded == TASKS
        await assert_one_bill(batch, other)


@pytest.mark.parametrize("is_removed_meanwhile", [False, True])
@simulated
async def test_retry_leaves_out_a_task_on_a_silent_node(world, is_removed_meanwhile):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, Script((Sleep(5),)), 2, parallel=1)
    batch.scripts = {1: FAIL}
    async with drained(a):
        await world.send(batch)
        await world.until(lambda: "j-2" in running(world))
    b.destroy()
    assert "`maxwell node rm b`" in ending_hint(await world.wait(batch))
    batch.scripts = {}
    retrying = asyncio.create_task(retry(batch, a))
    await world.until(lambda: "j-1" in running(world))
    assert "j-2" in " ".join((await world.status(batch)).warnings)
    if not is_removed_meanwhile:
        status = await retrying
        assert (status.exit_code, status.batch.failed_indexes) == (1, (2,))
        assert [one.cause for one in await results(batch, a)] == ["", "node_lost"]
        with refused("MX2031", "j-2"):
            await a.client.ask(requests.retry_submission("j"))
        retrying = retry(batch, a)
    await a.client.remove(b)
    status = await retrying
    assert (status.exit_code, status.batch.succeeded, status.batch.silent_nodes) == (0, 2, ())


@pytest.mark.parametrize("delay_s", [0, 4_500])
@simulated
async def test_retry_has_the_directory_of_a_destroyed_submitter(world, delay_s):
    a, b = await funded_cluster(world, "ab")
    (world.root / "work/input").write_text("data")
    await drain(a)
    batch = await world.send(define(world, a, FAIL, 1))
    await world.wait(batch)
    sent = stored_rows(world)["j-1"].sent
    await asyncio.sleep(2 + delay_s)
    a.destroy()
    shutil.rmtree(world.root / "work")
    await await_holder(b)
    batch.scripts = {1: Script((Sleep(1),))}
    assert (await retry(batch, b)).exit_code == 0
    assert stored_rows(world)["j-1"].sent == sent


@simulated
async def test_no_retry_is_advised_for_a_batch_that_was_pinned_to_a_lost_node(world):
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, IDLE, 3, kind="command"))
    await asyncio.sleep(3)
    a.crash()
    await await_holder(b)
    hint = ending_hint(await world.status(batch, b))
    assert "maxwell resume" not in hint
    assert "--carry" in hint


@pytest.mark.parametrize("funds", ["10 J", "20 J"])
@simulated
async def test_retry_repeats_a_task_that_failed_after_leaving_a_silent_node(world, funds):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, Script((CALL, CALL), exit_codes=(1, 1)), 1, restart="lost")
    async with drained(a):
        await world.send(batch)
        await world.until(lambda: running(world))
    b.destroy()
    await world.wait(batch)
    batch.scripts = {1: Script((CALL,))}
    assert (await retry(batch, a, funds=funds)).batch.failures == {}
    await assert_one_bill(batch, a)


@pytest.mark.parametrize(("victim", "has_ended"), [("a", False), ("b", True)])
@simulated
async def test_returning_node_corrects_a_job_that_has_left_it(world, victim, has_ended):
    a, b = await funded_cluster(world, "ab")
    lost, other = (a, b) if victim == "a" else (b, a)
    script = Script((CALL, Sleep(1 if has_ended else 25)))
    async with drained(other):
        job = await world.submit(a, "job", script, kind="carried", restart="lost")
        await world.until(lambda: job.invoice_microusd)
    world.nats.partition(victim)
    lost.has_had_faults = True
    await world.running(job, 2)
    status = await (world.wait if has_ended else world.status)(job, other)
    assert total(status.models).unconfirmed_microusd == CALL.bound.cost_microusd
    world.nats.heal(victim)
    await status_when(job, lambda status: not total(status.models).unconfirmed_microusd, other)
    for via in (a, b):
        bill = total((await world.wait(job, via)).models)
        assert (bill.calls, bill.failed, bill.unconfirmed_microusd) == (2, 0, 0)
        assert bill.cost_microusd == job.invoice_microusd


@simulated
async def test_wait_for_a_takeover_is_not_blamed_on_funds(world, monkeypatch):
    causes, send = [], ScriptedGateway.send

    def record(self, number, message, attached=None):
        if getattr(message, "delay_ns", 0) > 10**9:
            causes.append(message.clearance.delayed_by)
        send(self, number, message, attached)

    monkeypatch.setattr(ScriptedGateway, "send", record)
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.send(define(world, a, Script((Sleep(3), CALL, CALL)), 1))
    await asyncio.sleep(2)
    a.destroy()
    await world.wait(batch, b)
    assert causes == ["account"]


@simulated
async def test_daily_spending_keeps_a_correction_that_an_adopter_made(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(a, b)
    job = await world.submit(a, "job", Script((CALL,)), kind="carried")
    await world.until(lambda: job.invoice_microusd)
    c.pause()
    await asyncio.sleep(SILENCE_S + 3)
    await retire(a, b)
    await await_holder(b)
    c.resume()
    await status_when(job, lambda status: status.outcome, b)
    await settled(b)
    await join(a)
    await await_holder(a)
    assert a.ledger.daily_limits.spent_microusd("default") == job.invoice_microusd


@simulated
async def test_late_result_is_billed_to_its_model(world):
    """The batch has counted the second task as lost before its first call."""
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.send(define(world, a, Script((Sleep(2), CALL, Sleep(2))), 2, parallel=1))
    await world.until(lambda: "j-2" in running(world))
    b.pause()
    await world.wait(batch)
    b.resume()
    status = await status_when(batch, lambda status: status.batch.succeeded == 2)
    costs = {bill.model: bill.cost_microusd for bill in status.models}
    assert costs == {"simulated": 2 * CALL.price.cost_microusd}


@pytest.mark.parametrize("delay_s", [0, 30])
@simulated
async def test_returning_node_corrects_a_job_that_was_killed_meanwhile(world, delay_s):
    a, _ = await funded_cluster(world, "ab")
    async with drained(a):
        job = await world.submit(a, "job", Script((CALL, Sleep(600))), kind="carried")
        await world.until(lambda: job.invoice_microusd)
    world.nats.partition("b")
    world.nodes["b"].has_had_faults = True
    await asyncio.sleep(delay_s)
    await world.kill(job)
    await asyncio.sleep(30)
    assert total((await world.status(job)).models).unconfirmed_microusd == CALL.bound.cost_microusd
    world.nats.heal("b")
    status = await status_when(job, lambda status: not total(status.models).unconfirmed_microusd)
    assert total(status.models).cost_microusd == job.invoice_microusd


@pytest.mark.parametrize(("fault", "has_ended"), [("crash", True), ("pause", False)])
@simulated
async def test_returning_node_corrects_the_usage_of_a_restarted_task(world, fault, has_ended):
    """Calls within a lease are not in the job's row, but only in the ledger."""
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, Script((*[CALL] * 4, Sleep(15))), 1, restart="lost")
    async with drained(a):
        await world.send(batch)
        await world.until(lambda: running(world))
    job = batch.members[1]
    await world.until(lambda: job.invoice_microusd == 4 * CALL.price.cost_microusd)
    await asyncio.sleep(CALL.duration_s + 1)
    getattr(b, fault)()
    await (world.wait(batch) if has_ended else world.running(job, 2))
    b.resume()
    await join(b)
    await world.wait(batch)
    await assert_one_bill(batch, a)
    for work in (job, batch):
        bill = total((await world.status(work, a)).models)
        assert (bill.calls, bill.cost_microusd) == (8, job.invoice_microusd)
        assert bill.energy_uj == 8 * CALL.price.energy_uj
        assert bill.output_tokens == 8 * OUTPUT_TOKENS
    (task,) = await a.client.tasks(batch.name)
    assert (task.result.output_tokens, task.result.model_uj) == (8 * OUTPUT_TOKENS, bill.energy_uj)
    assert "on 8 model calls" in await a.client.ask(requests.bill("j-1"))


@pytest.mark.parametrize("has_ended", [False, True])
@simulated
async def test_home_bills_a_call_that_its_adopter_never_saw(world, monkeypatch, has_ended):
    """The home stores its task's first reservation, and fails before it has replicated that."""
    reserve = ScriptedGateway._reserve

    def reserve_and_crash(*arguments, **options):
        monkeypatch.setattr(ScriptedGateway, "_reserve", reserve)
        a.fail_at_commit(a.crash, is_durable=True)
        reserve(*arguments, **options)

    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, Script((Sleep(5), CALL, Sleep(15))), 1, restart="lost")
    async with drained(b):
        await world.send(batch)
        await world.until(lambda: running(world))
    monkeypatch.setattr(ScriptedGateway, "_reserve", reserve_and_crash)
    await await_holder(b)
    await (world.wait(batch, b) if has_ended else world.running(batch.members[1], 2))
    await join(a)
    await await_holder(a, b)
    await world.wait(batch)
    await assert_one_bill(batch, a)
    assert total((await world.status(batch, a)).models).unconfirmed_microusd
