"""Every remote attempt is paid for, and every unused reservation is refunded.

The invariants check each bill. A sweep refunds any leaked reservation after half a minute, so
scenarios of other refunds wait only for `REFUND_S`.
"""

import asyncio
from functools import partial

import msgspec
import pytest

from maxwell.client import requests
from maxwell.cluster.jobs.bill_delivery import SETTLE_PATH
from maxwell.cluster.transport.relay import Relay
from maxwell.node.rpc.batch_messages import Bill, Settle
from support.simulation.machine.programs import Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    PROPAGATION_S,
    SHORT,
    balance,
    drain,
    drained,
    funded_cluster,
    join,
    on_ledger_write,
    on_row,
    refused,
    reserved,
    settled,
    status_when,
    stored_rows,
    submit_as,
    why,
)
from support.simulation.world import J, attempted

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

REFUND_S = 3
LAB = {"account": "lab", "funds": "10 J"}


async def remote_pair(world, names="ab"):
    """Returns nodes of which the first has the account `lab`, and runs no jobs."""
    nodes = await funded_cluster(world, names)
    await world.open_account(nodes[0], "lab", 100 * J)
    await drain(nodes[0])
    return nodes


def cost(job):
    return sum(attempt.slot.burned + attempt.slot.rent for attempt in job.attempts)


@simulated
async def test_spent_reservation_is_not_offered_to_the_next_attempt(world):
    """Each attempt is billed before the home node has reserved credits for the next one."""
    a, _ = await remote_pair(world)
    script = Script((Compute(0.05),), exit_codes=(1, 1, 0))
    job = await world.submit(a, "job", script, restart="on-failure", **LAB)
    assert (await world.wait(job)).exit_code == 0
    await settled(a)
    assert await balance(a, "lab") == 100 * J - cost(job)


@simulated
async def test_spent_reservation_is_not_offered_again_after_a_lost_reply(world):
    """A peer spends the reservation while the home node still waits to hear that it was stored."""
    a, _ = await remote_pair(world)
    script = Script((Sleep(1.2), Compute(0.05)), exit_codes=(1, 1, 0))
    job = await world.submit(a, "job", script, restart="on-failure", **LAB)
    on_ledger_write(a, partial(world.nats.lose_replies, "a", 1))
    await on_row(world, lambda row: row.grants, partial(world.nats.lose_replies, "a", 0))
    assert (await world.wait(job)).exit_code == 0
    await settled(a)
    assert await balance(a, "lab") == 100 * J - cost(job)


@simulated
async def test_reservation_is_not_repeated_while_the_row_lacks_it(world):
    a, _ = await remote_pair(world)
    await world.submit(a, "job", IDLE, restart="lost", **LAB)
    on_ledger_write(a, partial(world.nats.lose_replies, "a", 1))
    await on_row(world, lambda row: row.grants, partial(world.nats.lose_replies, "a", 0))
    await asyncio.sleep(REFUND_S)
    assert await reserved(a) == 20 * J


@simulated
async def test_unfunded_job_does_not_block_other_reservations(world):
    a, _ = await remote_pair(world)
    await world.submit(a, "poor", IDLE, restart="lost", account="lab", funds="60 J")
    await world.submit(a, "rich", IDLE, restart="lost", funds="60 J")
    await asyncio.sleep(REFUND_S)
    assert {name: len(row.grants) for name, row in stored_rows(world).items()} == {
        "poor": 0,
        "rich": 1,
    }


@simulated
async def test_reservation_is_refunded_if_the_name_is_reused_at_once(world):
    a, b = await remote_pair(world)
    await submit_as(world.define(a, "first", Script((Sleep(3),)), restart="lost", **LAB), "job")
    await on_row(world, lambda row: row.state == "ended", partial(a.pause, "api"))
    await asyncio.sleep(PROPAGATION_S)
    assert stored_rows(world)["job"].grants
    await submit_as(world.define(b, "second", SHORT, funds="1 J"), "job")
    a.resume()
    await asyncio.sleep(REFUND_S)
    assert await reserved(a) == 0


@simulated
async def test_next_reservation_is_refunded_if_a_refused_attempt_returns_its_own(world):
    a, b = await remote_pair(world)

    def refuse_before_the_next_reservation_is_in_the_row():
        world.nats.delay("a", outbound_s=1)
        b.disk.is_full = True
        b.resume()

    claim = on_row(world, lambda row: row.state == "reserved", partial(b.pause, "engine"))
    job = world.define(a, "job", IDLE, restart="lost", **LAB)
    submission = asyncio.create_task(world.send(job))
    (attempt,) = (await claim).lives
    on_ledger_write(a, refuse_before_the_next_reservation_is_in_the_row)
    assert (await on_row(world, lambda row: row.refused, b.clear_faults)).grants == (attempt.grant,)
    world.nats.delay("a")
    await drain(b)
    await asyncio.sleep(REFUND_S)
    assert await reserved(a) == 10 * J
    await drain(b, on=False)
    await submission


@simulated
async def test_unconfirmed_top_up_stays_reserved_until_the_attempt_is_billed(world):
    """The top-up may still be recorded, and the bill would then charge part of the cost to it."""
    a, _ = await remote_pair(world)
    job = await world.submit(a, "job", IDLE, **LAB)
    await asyncio.sleep(1)
    on_ledger_write(a, partial(world.nats.delay, "a", outbound_s=11))
    with refused("MX2030", "was not funded"):
        request = asyncio.create_task(a.client.ask(requests.fund("job", "5 J")))
        await asyncio.sleep(1)
        world.nats.delay("a")
        await request
    await asyncio.sleep(REFUND_S)
    assert [gift.credits for gift in stored_rows(world)["job"].lives[0].gifts] == [5 * J]
    assert await reserved(a) == 15 * J
    await world.kill(job)
    await asyncio.sleep(REFUND_S)
    assert await reserved(a) == 0


@pytest.mark.parametrize("fate", ["killed", "reassigned"])
@simulated
async def test_attempt_that_lost_its_job_before_it_was_published_is_billed(world, fate):
    a, b = await remote_pair(world)
    job = world.define(a, "job", Script((Compute(1), *IDLE.steps)), restart="lost", **LAB)
    await world.wait(await world.submit(a, "same-module", SHORT))  # Node b needs no download.
    claim = on_row(
        world, lambda row: row.node == "b", partial(world.nats.delay, "b", outbound_s=30)
    )
    submission = asyncio.create_task(attempted(world.send(job)))
    await claim
    first = await world.running(job)
    world.nats.delay("b")
    await drain(a, on=False)
    await (world.kill(job) if fate == "killed" else world.running(job, 2))
    assert (first.node, [one.pid for one in stored_rows(world)["job"].lives]) == (b, [0])
    await world.until(lambda: not stored_rows(world)["job"].lives, interval_s=0.5)
    await submission
    assert await balance(a, "lab") + await reserved(a) <= 100 * J - first.slot.burned


@simulated
async def test_attempt_that_died_with_its_node_is_billed_when_the_node_returns(world):
    a, b = await remote_pair(world)
    job = await world.submit(a, "job", Script((Compute(1), Sleep(5))), restart="lost", **LAB)
    await asyncio.sleep(2)
    b.crash()
    await drain(a, on=False)
    status = await world.wait(job)
    await asyncio.sleep(REFUND_S)
    assert (status.node, await reserved(a)) == ("a", 10 * J)
    await join(b)
    await settled(a)


@pytest.mark.parametrize("is_row_late", [False, True])
@simulated
async def test_share_left_by_a_restart_is_refunded_once_no_write_can_refer_to_it(
    world, is_row_late
):
    a, _ = await remote_pair(world)
    job = world.define(a, "job", Script((Compute(1),)), **LAB)
    on_ledger_write(a, partial(world.nats.delay, "a", outbound_s=5) if is_row_late else a.crash_api)
    submission = asyncio.create_task(attempted(world.send(job)))
    await asyncio.sleep(0.5)
    if is_row_late:
        (client,) = (client for client in world.nats.clients if client.name == "a")
        client.shut_down(is_clean=True)  # Sent messages still arrive.
        a.crash_api()
        world.nats.delay("a")
    assert await submission is None
    await asyncio.sleep(REFUND_S)
    assert (await reserved(a), stored_rows(world)) == (10 * J, {})
    await settled(a)  # No request makes node a read the late row.
    assert len(job.attempts) == is_row_late


@simulated
async def test_bill_that_was_not_delivered_is_paid_from_the_row(world):
    a, b = await remote_pair(world)
    job = await world.submit(a, "job", Script((Compute(1),)), **LAB)
    await a.stop()
    paid = (await world.wait(job, via=b)).paid_credits
    await asyncio.sleep(REFUND_S)
    assert [bool(one.used) for one in stored_rows(world)["job"].lives] == [True]
    await b.stop()
    await join(a)
    await asyncio.sleep(REFUND_S)
    assert (await balance(a, "lab"), stored_rows(world)["job"].is_settled) == (100 * J - paid, True)


@simulated
async def test_bill_is_paid_once_and_only_by_the_holder(world):
    a, _ = await remote_pair(world)
    job = await world.submit(a, "job", Script((Compute(1),)), **LAB)
    (attempt,) = stored_rows(world)["job"].lives
    paid = (await world.wait(job)).paid_credits
    relay = Relay(await world.nats.connect("nats://simulated", "peer"))
    repeated = msgspec.json.encode(Settle([Bill(attempt.grant, paid)], "a"))
    await relay.request("a", "POST", SETTLE_PATH, repeated)
    assert await balance(a, "lab") == 100 * J - paid
    with refused("MX2031", "does not hold"):
        await relay.request("b", "POST", SETTLE_PATH, repeated)


@simulated
async def test_removing_a_node_frees_the_names_and_credits_of_its_jobs(world):
    a, b = await remote_pair(world)
    job = await world.submit(a, "job", IDLE, **LAB)
    await asyncio.sleep(1)
    b.destroy()
    await asyncio.sleep(30)
    assert (await reserved(a), stored_rows(world)["job"].is_settled) == (10 * J, False)
    await a.client.remove(b)
    await asyncio.sleep(REFUND_S)
    assert (await reserved(a), stored_rows(world)["job"].is_settled) == (0, True)
    assert (await world.status(job)).outcome == "lost"


@simulated
async def test_drained_job_reports_missing_funds_and_moves_once_funded(world):
    a, b = await funded_cluster(world, "ab", budget="1 kJ")
    withheld = await world.make_grant(a, "850 J")  # Leaves enough for only one attempt.
    async with drained(b):
        job = await world.submit(a, "job", IDLE, kind="carried", funds="100 J", restart="lost")
    assert (await world.running(job)).node is a
    assert "reserve" not in await why(job)
    await drain(a)
    await asyncio.sleep(REFUND_S)
    note = "waiting for account 'default' on node a to have 100 J"
    assert [(await why(job, via=node)).count(note) for node in (a, b)] == [1, 1]
    await world.revoke(a, withheld)
    await status_when(job, lambda status: status.node == "b")
    assert note not in await why(job)


@simulated
async def test_top_up_that_its_attempt_never_saw_does_not_repeat_the_bill(world):
    a, b = await remote_pair(world)
    terms = {"account": "lab", "funds": "2 J", "top_up": True}
    job = await world.submit(a, "job", Script((Compute(1), Sleep(2))), **terms)
    await asyncio.sleep(2)
    world.nats.delay("b", inbound_s=8)  # Node a pays the bill, but b sees no reply.
    await attempted(a.client.ask(requests.fund("job", "5 J")))
    world.nats.delay("b")
    await world.wait(job, via=b)
    await settled(a)
    assert await balance(a, "lab") == 100 * J - cost(job)


@simulated
async def test_job_ends_if_its_account_can_never_pay_for_a_restart(world):
    a, _ = await remote_pair(world)
    script = Script((Compute(2),), exit_codes=(1, 0))
    job = await world.submit(a, "job", script, restart="on-failure", account="lab", funds="95 J")
    ended = await asyncio.wait_for(a.client.ask(requests.wait("job")), 30)
    assert ended.cause == "start_failed"
    assert "account 'lab' has 90 J" in ended.reason
    assert len(job.attempts) == 1
    await asyncio.sleep(REFUND_S)
    assert await reserved(a) == 0


@simulated
async def test_restart_waits_for_credits_that_another_job_will_return(world):
    a, _ = await remote_pair(world)
    await world.submit(a, "other", Script((Sleep(20),)), account="lab", funds="45 J")
    script = Script((Compute(2),), exit_codes=(1, 0))
    job = await world.submit(a, "job", script, restart="on-failure", account="lab", funds="50 J")
    assert (await world.wait(job)).exit_code == 0


@simulated
async def test_restart_waits_for_a_reservation_that_no_row_shows_yet(world):
    a, b, c = await remote_pair(world, "abc")
    script, terms = Script((Compute(0.2), Sleep(20))), {"restart": "lost", "account": "lab"}
    await drain(a)
    async with drained(c):
        jobs = [await world.submit(a, name, script, funds="50 J", **terms) for name in "xy"]
        await asyncio.sleep(5)
    b.crash()
    await asyncio.sleep(60)
    await b.start()
    assert [(await world.wait(job)).exit_code for job in jobs] == [0, 0]
