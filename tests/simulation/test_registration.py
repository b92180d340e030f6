"""A job gets one row under an unused name, even if writes and replies are late or lost."""

import asyncio
from functools import partial

import pytest

from maxwell.client import requests
from maxwell.errors import NodeError
from support.simulation.machine.programs import Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SHORT,
    await_holder,
    balance,
    drain,
    funded_cluster,
    on_ledger_write,
    on_row,
    refused,
    reserved,
    settled,
    stored_rows,
    submit_as,
)
from support.simulation.world import J, attempted

pytestmark = pytest.mark.slow

TIMEOUT_S = 30
"""The time after which a submission without any answer from NATS has been given up."""


async def time_out(world, job, fault):
    """Submits a job. `fault` begins once its funds are reserved, and before its row is written."""
    on_ledger_write(job.home, fault)
    with refused("MX2030", "'job' was not submitted"):
        await world.send(job)


@pytest.mark.parametrize("name", ["job", ""])
@pytest.mark.parametrize("late", ["outbound_s", "inbound_s"])
@simulated
async def test_late_write_or_reply_creates_one_job(world, name, late):
    a, _ = await funded_cluster(world, "ab")
    await drain(a)
    on_ledger_write(a, partial(world.nats.delay, "a", **{late: 12}))
    job = world.define(a, "only", Script((Sleep(2),)), funds="5 J")
    submission = asyncio.create_task(submit_as(job, name))
    await asyncio.sleep(1)
    world.nats.delay("a")
    assert [await submission] == [*stored_rows(world)] == [name or "hello"]
    assert await reserved(a) == 5 * J
    await settled(a)
    assert len(job.attempts) == 1


@simulated
async def test_repeated_submission_gets_the_name_that_was_generated_for_it(world):
    (a,) = await funded_cluster(world, "a")
    first, second, third = (world.define(a, key, Script((Sleep(3),))) for key in "xyz")
    assert [await submit_as(job, "") for job in (first, second, second)] == [
        "hello",
        "hello-2",
        "hello-2",
    ]
    assert await asyncio.gather(submit_as(third, ""), submit_as(third, "")) == ["hello-3"] * 2
    assert sorted(stored_rows(world)) == ["hello", "hello-2", "hello-3"]


@simulated
async def test_generated_name_respects_the_length_limit(world):
    (a,) = await funded_cluster(world, "a")
    jobs = [world.define(a, key, SHORT, kind="carried", command=["p" * 64, key]) for key in "xy"]
    assert [await submit_as(job, "") for job in jobs] == ["p" * 64, "p" * 62 + "-2"]


@simulated
async def test_withdrawn_job_never_runs(world):
    (a,) = await funded_cluster(world, "a")
    await drain(a)
    job = world.define(a, "job", SHORT, funds="5 J")
    world.loop.call_later(1, world.nats.delay, "a")
    await time_out(world, job, partial(world.nats.delay, "a", outbound_s=TIMEOUT_S))
    await world.until(lambda: stored_rows(world))
    await drain(a, on=False)
    await asyncio.sleep(10)
    assert (stored_rows(world)["job"].state, job.attempts, await reserved(a)) == ("ended", [], 0)
    job.is_over = True


@simulated
async def test_withdrawal_spares_the_job_if_another_node_accepts_it_later(world):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 100 * J)
    await drain(a)
    await asyncio.sleep(2)  # The next write of the ledger must be the reservation.
    job = world.define(a, "job", IDLE, account="lab", funds="5 J")
    await time_out(world, job, partial(world.nats.partition, "a"))
    await await_holder(b)
    attempt = await world.running(await world.send(job, b))
    world.nats.heal("a")
    await asyncio.sleep(30)
    assert attempt.is_running


@simulated
async def test_withdrawn_job_never_runs_after_a_second_failed_submission(world):
    (a,) = await funded_cluster(world, "a")
    await drain(a)
    job = world.define(a, "job", SHORT, funds="5 J")
    world.loop.call_later(1, world.nats.delay, "a")
    await time_out(world, job, partial(world.nats.delay, "a", outbound_s=3 * TIMEOUT_S))
    with refused("MX2030"):
        await world.send(job)
    await world.until(lambda: stored_rows(world))
    await drain(a, on=False)
    await asyncio.sleep(10)
    assert (stored_rows(world)["job"].state, job.attempts) == ("ended", [])
    job.is_over = True


@simulated
async def test_withdrawn_job_is_paid_for_if_a_peer_ran_it_first(world):
    """Node a hears nothing from NATS, and b finds the job when its API process restarts."""
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 100 * J)
    await drain(a)
    await world.wait(await world.submit(a, "same-module", SHORT))  # Node b needs no download.
    await settled(a)
    await asyncio.sleep(2)  # The next write of the ledger must be the reservation.
    script = Script((Compute(1), *IDLE.steps))
    job = world.define(a, "job", script, account="lab", funds="10 J", bid_ppm=2_000_000)
    on_ledger_write(a, partial(world.nats.delay, "a", inbound_s=TIMEOUT_S))
    world.loop.call_later(1, world.nats.delay, "a")
    on_row(world, lambda row: row.name == "job", b.crash_api)
    submission = asyncio.create_task(world.send(job))
    attempt = await world.running(job)
    await asyncio.sleep(2)
    b.pause("api")  # This postpones the takeover of the accounts.
    await asyncio.sleep(10)
    b.resume()
    with refused("MX2030", "'job' was not submitted"):
        await submission
    await world.until(lambda: not attempt.is_running)
    await settled(a)
    assert await balance(a, "lab") == 100 * J - attempt.slot.burned - attempt.slot.rent < 95 * J
    job.is_over = True


@pytest.mark.parametrize("is_name_used", [False, True])
@simulated
async def test_lost_submission_is_refunded_once_it_cannot_be_stored(world, is_name_used):
    (a,) = await funded_cluster(world, "a")
    if is_name_used:
        await submit_as(world.define(a, "earlier", SHORT), "job")
        await asyncio.sleep(2)
    await drain(a)
    before, subjects = stored_rows(world), []
    world.store_listeners.append(lambda subject, _: subjects.append(subject))
    job = world.define(a, "job", SHORT, funds="5 J")
    job.is_over = True
    await time_out(world, job, partial(world.nats.delay, "a", outbound_s=1_000))
    world.nats.stop()  # This loses the writes, but the node cannot know that.
    world.nats.clear_faults()
    await asyncio.sleep(8)
    assert (await reserved(a), stored_rows(world)) == (0, before)
    assert any(subject.endswith(".job.job") for subject in subjects), "late writes must conflict"


@simulated
async def test_submission_that_was_never_sent_is_refunded(world):
    (a,) = await funded_cluster(world, "a")
    await drain(a)

    def disconnect():
        a.pause("engine")
        world.loop.call_later(0.1, world.nats.stop)
        world.loop.call_later(0.2, a.resume)
        world.loop.call_later(TIMEOUT_S, world.nats.start)

    await time_out(world, world.define(a, "job", SHORT, funds="5 J"), disconnect)
    assert (await reserved(a), stored_rows(world)) == (0, {})


@simulated
async def test_update_of_a_finished_job_does_not_take_its_name(world):
    """Node a drops the old job's reservation from the row between b's read and b's write."""
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    await submit_as(world.define(a, "old", Script((Sleep(3),)), restart="lost"), "job")
    await on_row(world, lambda row: row.state == "ended", partial(a.pause, "api"))
    await drain(b)
    on_ledger_write(b, partial(world.nats.delay, "b", outbound_s=1))
    submission = asyncio.create_task(submit_as(world.define(b, "new", SHORT, funds="1 J"), "job"))
    await world.until(lambda: world.nats.link("b").outbound_s)
    a.resume()
    assert (await on_row(world, bool, partial(world.nats.delay, "b"))).home == "a"
    await drain(b, on=False)
    assert await submission == "job"
    assert (await b.client.ask(requests.wait("job"))).exit_code == 0


@simulated
async def test_loser_of_a_race_for_a_name_is_refunded(world):
    nodes = await funded_cluster(world, "ab")
    await drain(*nodes)
    jobs = [world.define(node, f"of-{node.name}", SHORT, funds="5 J") for node in nodes]
    submissions = [asyncio.create_task(submit_as(job, "job")) for job in jobs]
    (loser,), (winner,) = await asyncio.wait(submissions, return_when=asyncio.FIRST_COMPLETED)
    with pytest.raises(NodeError, match="name 'job' is already in use"):
        await loser
    assert await reserved(nodes[0]) == 5 * J
    await drain(*nodes, on=False)
    await winner


@simulated
async def test_adopter_keeps_the_share_of_a_row_that_may_still_arrive(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    on_ledger_write(a, partial(world.nats.delay, "a", outbound_s=60))
    submission = asyncio.create_task(attempted(world.send(world.define(a, "job", SHORT))))
    await asyncio.sleep(55)
    assert await reserved(b), "the row that refers to it is still on its way"
    world.nats.clear_faults()
    await submission
    await asyncio.sleep(10)
    await settled(a)
