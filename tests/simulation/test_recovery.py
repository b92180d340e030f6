"""Crashes and restored stores leave the cluster whole and its bills exact."""

import asyncio

import pytest
from msgspec.structs import replace

from support.simulation.machine.programs import Call, Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, drain, funded_cluster, on_row, running, stored_rows
from support.simulation.world import J, attempted

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]


@pytest.mark.parametrize("is_remote", [False, True])
@simulated
async def test_call_in_flight_at_a_crash_is_on_its_jobs_bill(world, is_remote):
    a, b = await world.cluster("a", "b", budget="10 kJ", cells=1)
    await world.open_account(a, "lab", 1_000 * J)
    if is_remote:
        await a.client.drain()
    call = Call(duration_s=60)
    job = await world.submit(a, "agent", Script((call,)), kind="carried", account="lab")
    attempt = await world.running(job)
    await world.until(lambda: attempt.calls)
    assert attempt.node is (b if is_remote else a)
    attempt.node.crash()
    await attempt.node.start()
    await world.until(attempt.node.client.has_lease)
    assert (await world.wait(job)).paid_credits > call.bound.energy_uj


@simulated
async def test_nodes_rejoin_after_a_newer_backup_replaces_a_restored_one(world):
    """The store's revisions do not decrease, but each node's row is one of its old heartbeats."""
    nodes = await world.cluster("a", "b")
    older = world.nats.snapshot()
    await asyncio.sleep(120)
    newer = world.nats.snapshot()
    for backup in (older, newer):
        world.nats.rollback(backup)
        await asyncio.sleep(30)
        assert [await node.client.has_lease() for node in nodes] == [True, True]
    job = await world.submit(nodes[0], "job", Script((Compute(1),)))
    assert (await world.wait(job)).exit_code == 0


@simulated
async def test_job_that_ran_after_a_backup_is_not_taken_from_the_restored_queue(world):
    a, b = await world.cluster("a", "b", budget="10 kJ", cells=1)
    grant = await world.make_grant(b, "1 kJ")
    busy = await world.submit(b, "busy", Script((Compute(100),)), grant=grant, funds="500 J")
    await a.client.drain()
    await asyncio.sleep(5)
    job = await world.submit(a, "once", Script((Compute(1),)))
    backup = world.nats.snapshot()
    await a.client.drain(on=False)
    await world.wait(job)
    await a.client.drain()
    await asyncio.sleep(5)
    await b.client.drain(on=False)  # Sends a heartbeat, so the next one is seconds away.
    await asyncio.sleep(0.1)
    world.nats.rollback(backup)
    await asyncio.sleep(0.5)
    await world.kill(busy)
    await asyncio.sleep(40)
    assert [attempt.node for attempt in job.attempts] == [a]


@pytest.mark.parametrize("restart", ["never", "on-failure"])
@simulated
async def test_job_that_compiles_while_the_api_restarts_is_adopted(world, restart):
    (a,) = await world.cluster("a")
    a.compile_s = 5
    job = world.define(a, "job", Script((Compute(1),)), restart=restart)
    submission = asyncio.create_task(attempted(world.send(job)))
    await asyncio.sleep(1)
    a.crash_api()
    await submission
    await asyncio.sleep(2)
    status = await world.wait(job)
    assert (status.outcome, status.exit_code, len(job.attempts)) == ("finished", 0, 1)


@simulated
async def test_status_is_the_last_attempts_whatever_the_clocks_say(world):
    a, b = await world.cluster("a", "b")
    await a.client.drain()
    b.clock.step(600)
    job = await world.submit(a, "job", Script((Compute(1),)), restart="on-failure")
    assert (await world.running(job)).node is b
    await a.client.drain(on=False)
    await b.stop()
    await world.wait(job)
    await b.start()
    await world.until(b.client.has_lease)
    for node in (a, b):
        status = await world.status(job, node)
        assert (status.node, status.exit_code) == ("a", 0)


@simulated
async def test_call_in_flight_at_a_crash_is_on_no_other_jobs_bill(world):
    (a,) = await world.cluster("a", is_member=False, budget="10 kJ")
    await a.stop()
    a.config = replace(a.config, budget_uj=None)  # Only the calls of grants are paid for now.
    await a.start()
    grant, call = await world.make_grant(a, "100 J"), Call(duration_s=60)
    script = Script((call,))
    jobs = [
        await world.submit(a, "unpaid", script, kind="command"),
        await world.submit(a, "paid", script, kind="command", grant=grant),
    ]
    await world.until(lambda: all(job.attempts and job.attempts[0].calls for job in jobs))
    a.crash()
    await a.start()
    unpaid, paid = [(await world.wait(job)).paid_credits for job in jobs]
    assert unpaid < call.bound.energy_uj < paid


@simulated
async def test_retry_that_the_engine_lost_is_not_confused_with_the_attempt_before(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    on_row(world, lambda row: row.fence == 2, lambda: b.fail_at_commit(b.crash_engine))
    script = Script((Compute(1),), exit_codes=(1, 0))
    job = await world.submit(a, "job", script, restart="on-failure", retries=1, funds="10 J")
    await world.until(lambda: not b.is_up)
    await b.start()
    assert (await world.wait(job)).exit_code == 0


@simulated
async def test_energy_limit_spans_several_crashes(world):
    (a,) = await world.cluster("a", budget="10 kJ", is_member=False)
    terms = {"kind": "command", "restart": "always", "funds": "30 J", "energy_max": "30 J"}
    job = await world.submit(a, "job", Script((Compute(10**5),)), **terms)
    for _ in range(2):
        await asyncio.sleep(2)
        a.crash_engine()
        await a.start()
    await asyncio.sleep(30)
    assert len(job.attempts) == 3
    assert (await world.status(job)).cause == "energy_max"


@simulated
async def test_kill_does_not_end_a_finished_job_again_after_a_rollback(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a, b)
    job = await world.submit(a, "job", Script((Compute(0.1),)))
    backup = world.nats.snapshot()
    await drain(a, on=False)
    await world.wait(job)
    await asyncio.sleep(10)
    world.nats.partition("a")
    world.nats.rollback(backup)
    await asyncio.sleep(2)
    await attempted(world.kill(job, via=b))
    world.nats.heal("a")
    await asyncio.sleep(30)
    assert (await world.wait(job, via=b)).outcome == "finished"


@simulated
async def test_node_does_not_reclaim_a_job_that_ended_before_a_rollback(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    b.compile_s = 2
    reserved = on_row(world, lambda row: row.state == "reserved", lambda: None)
    submission = asyncio.create_task(world.submit(a, "job", Script((Compute(1),))))
    await reserved
    await asyncio.sleep(0.5)
    backup = world.nats.snapshot()
    job = world.jobs["job"]
    await world.kill(job)
    await submission
    await asyncio.sleep(40)
    world.nats.delay("a", outbound_s=2)
    world.nats.rollback(backup)
    await asyncio.sleep(10)
    world.nats.delay("a")
    await asyncio.sleep(40)
    assert (await world.wait(job)).cause == "kill_requested"


async def restore_older_backup(world, older):
    """Restores `older`, and returns a backup whose revisions are above any that follow it."""
    await asyncio.sleep(200)
    newer = world.nats.snapshot()
    await asyncio.sleep(5)
    world.nats.rollback(older)
    await asyncio.sleep(30)
    return newer


@simulated
async def test_nodes_soon_notice_a_backup_with_higher_revisions(world):
    nodes = await funded_cluster(world, "ab")
    world.nats.rollback(await restore_older_backup(world, world.nats.snapshot()))
    await asyncio.sleep(3)
    for node in nodes:
        noticed = [line for line in world.trace if f"{node.name} api: maxwell: JetStream" in line]
        assert len(noticed) == 2


@simulated
async def test_outdated_row_with_a_higher_revision_is_replaced(world):
    a, b = await funded_cluster(world, "ab")
    older = world.nats.snapshot()
    await asyncio.sleep(200)
    await drain(b)
    job = await world.submit(a, "job", IDLE, restart="lost")
    newer = await restore_older_backup(world, older)
    await drain(b, on=False)
    await drain(a)
    await world.running(job, 2)
    await asyncio.sleep(2)
    world.nats.rollback(newer)
    await asyncio.sleep(40)
    assert (running(world), len(job.attempts)) == ({"job": "b"}, 2)
    assert stored_rows(world)["job"].fence == 2


@simulated
async def test_job_that_waits_for_a_restart_is_not_restored_to_its_last_attempt(world):
    (a,) = await funded_cluster(world, "a")
    job = await world.submit(a, "job", IDLE, restart="lost")
    await asyncio.sleep(2)
    backup = world.nats.snapshot()
    await drain(a)
    await a.stop()
    await a.start()
    await asyncio.sleep(10)
    assert stored_rows(world)["job"].state == "waiting"
    world.nats.rollback(backup)
    await asyncio.sleep(5)
    assert stored_rows(world)["job"].state == "waiting"
    await drain(a, on=False)
    await world.running(job, 2)


@simulated
async def test_clock_that_steps_back_during_a_restart_does_not_lengthen_a_delay(world):
    (a,) = await world.cluster("a", is_member=False)
    await asyncio.sleep(100)
    job = await world.submit(a, "job", IDLE, start_after="10 s")
    await a.stop()
    a.clock.step(-7_200)
    await a.start()
    await asyncio.sleep(15)
    assert len(job.attempts) == 1


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_clock_that_steps_back_does_not_lengthen_the_delay_of_a_batch(world, restarts):
    (a,) = await world.cluster("a", is_member=False)
    batch = await world.submit(a, "batch", IDLE, start_after="10 s", count=2, parallel=2)
    a.clock.step(-7_200)
    if restarts:
        await a.stop()
        await a.start()
    assert not batch.members
    await asyncio.sleep(15)
    assert len(batch.members) == 2


@simulated
async def test_finished_job_stays_finished_after_a_rollback_that_no_heartbeat_shows(world):
    """The backup has the node's last heartbeat, and other writes soon pass the lost revisions."""
    a, b = await funded_cluster(world, "ab")
    await drain(b)
    job = await world.submit(a, "job", Script((Compute(0.2),)), kind="carried")
    await world.running(job)
    await drain(a, on=False)  # Sends a heartbeat, so the next one is seconds away.
    await asyncio.sleep(0.05)
    backup = world.nats.snapshot()
    await world.wait(job)
    await asyncio.sleep(1)
    world.nats.partition("a")
    world.nats.rollback(backup)
    await asyncio.sleep(1)
    for _ in range(30):
        await attempted(b.client.drain())
        await asyncio.sleep(0.02)
    world.nats.heal("a")
    await asyncio.sleep(60)
    assert stored_rows(world)["job"].state == "ended"
