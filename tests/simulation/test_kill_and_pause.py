"""`maxwell kill` and `maxwell pause` follow a job from node to node."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.cluster.core.actions import WriteJob
from maxwell.cluster.jobs.row_sync import RowSync
from maxwell.cluster.member import ATTEMPTS_FILE
from support.simulation.machine.programs import Script
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SHORT,
    SPIN,
    drain,
    drained,
    funded_cluster,
    join,
    refused,
    running,
    status_when,
    stored_rows,
    submit_as,
    why,
)

pytestmark = pytest.mark.slow


@simulated
async def test_kill_at_the_previous_node_is_forwarded(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(c)
    async with drained(b):
        job = world.define(a, "moving", IDLE, restart="lost")
        await submit_as(job, "job")
    await asyncio.sleep(2)
    world.nats.delay("c", outbound_s=1)
    kill = asyncio.create_task(c.client.ask(requests.kill("job", "enough")))
    await asyncio.sleep(1.1)  # Node c has read the row, and its request is on the way.
    await drain(a)
    await kill
    world.nats.delay("c")
    ended = await asyncio.wait_for(a.client.ask(requests.wait("job")), 5)
    assert (ended.outcome, ended.reason, ended.node) == ("killed", "enough", "b")

    await drain(b)
    await drain(a, on=False)
    namesake = world.define(a, "namesake", Script(exit_codes=(1, 0)), restart="on-failure")
    await submit_as(namesake, "job")
    assert (await a.client.ask(requests.wait("job"))).exit_code == 0, "node a forgets the kill"


@simulated
async def test_paused_module_does_not_run_after_a_drain(world):
    a, b = await funded_cluster(world, "ab")
    job = await world.submit(a, "job", SPIN, funds="1 kJ", restart="lost")
    assert (await a.client.ask(requests.pause("job"))).node == "a"
    await drain(a)
    await status_when(job, lambda status: status.node == "b" and status.pid)
    await asyncio.sleep(2)
    status = await world.status(job)
    assert (status.state, status.paused, status.paused_by_user) == ("pending", True, True)
    await a.client.ask(requests.resume("job"))
    assert (await world.running(job, 2)).node is b


@simulated
async def test_queued_job_is_paused_and_resumed_through_any_node(world):
    a, b = await funded_cluster(world, "ab")
    for node in (a, b):
        busy = await world.submit(node, f"busy-{node.name}", SPIN, funds="2 kJ")
    job = await world.submit(a, "job", SHORT)
    assert "waiting for an available node" in await why(job)
    assert (await a.client.ask(requests.pause("job"))).paused_by_user
    assert not (await b.client.ask(requests.resume("job"))).paused
    assert (await b.client.ask(requests.pause("job"))).paused
    assert "maxwell resume" in await why(job, via=b)
    await world.kill(busy)
    status = await status_when(job, lambda status: status.pid)
    assert (status.state, status.paused_by_user, job.attempts) == ("pending", True, [])
    await a.client.ask(requests.resume("job"))
    assert (await world.wait(job)).outcome == "finished"


STUBBORN = IDLE._replace(ignores_sigterm=True)


async def job_on_peer(world, script=STUBBORN, **terms):
    """Returns nodes a and b with default options, and a job of a that runs on b."""
    a, b = await world.cluster("a", "b")
    async with drained(a):
        job = await world.submit(a, "job", script, kind="carried", restart="lost", **terms)
        await world.until(lambda: running(world))
    await asyncio.sleep(2)
    return a, b, job


@pytest.mark.parametrize("via", ["a", "b"])
@pytest.mark.parametrize("fault", ["destroy", "crash", "crash_api", "lose_power"])
@simulated
async def test_kill_survives_a_fault_in_the_grace_period(world, fault, via):
    a, b, job = await job_on_peer(world)
    await world.kill(job, via=world.nodes[via])
    assert running(world) == {"job": "b"}
    getattr(b, fault)()
    await b.start()
    assert (await world.wait(job, via=a)).outcome == "killed"
    await asyncio.sleep(45)
    assert (len(job.attempts), running(world)) == (1, {})


@pytest.mark.parametrize("outage_s", [8, 40])
@simulated
async def test_kill_reaches_a_node_that_was_cut_off(world, outage_s):
    a, _, job = await job_on_peer(world)
    world.nats.partition("b")
    await world.kill(job, via=a)
    await asyncio.sleep(outage_s)
    world.nats.heal("b")
    assert (await world.wait(job)).outcome == "killed"
    await asyncio.sleep(30)
    assert (len(job.attempts), running(world)) == (1, {})


@pytest.mark.parametrize(("fault", "code"), [("partition", "MX2030"), ("full", "MX2034")])
@pytest.mark.parametrize("command", ["kill", "pause"])
@simulated
async def test_command_that_only_took_effect_locally_fails(world, command, fault, code):
    _, b, job = await job_on_peer(world)
    if fault == "full":
        world.nats.is_full = True
    else:
        world.nats.partition("b")
    with refused(code, "on node b only"):
        await getattr(world, command)(job, via=b)
    world.nats.clear_faults()
    await asyncio.sleep(40)
    status = await world.status(job)
    assert status.outcome == "killed" if command == "kill" else status.paused_by_user


@simulated
async def test_pause_and_resume_survive_the_loss_of_the_node(world):
    a, b, job = await job_on_peer(world, SPIN)
    world.nats.delay("b", outbound_s=0.5)
    await world.pause(job, via=b)
    assert stored_rows(world)["job"].is_paused
    b.crash()
    world.nats.delay("b")
    await asyncio.sleep(40)
    status = await world.status(job)
    assert (status.node, status.paused_by_user) == ("a", True)
    await join(b)
    assert running(world) == {}
    await world.resume(job, via=a)
    assert not stored_rows(world)["job"].is_paused


@pytest.mark.parametrize("lost", ["a", "b"])
@simulated
async def test_kill_of_a_batch_survives_the_loss_of_either_node(world, lost):
    a, _ = await world.cluster("a", "b", cells=1)
    terms = {"kind": "carried", "restart": "lost", "count": 50, "parallel": 4}
    batch = await world.submit(a, "many", STUBBORN, **terms)
    await world.until(lambda: {*running(world).values()} == {"a", "b"})
    await world.kill(batch)
    world.nodes[lost].destroy()
    await asyncio.sleep(60)
    assert (await world.wait(batch, via=world.survivors[0])).batch.cancelled
    assert running(world) == {}


@simulated
async def test_kill_without_nats_fails_for_a_spread_batch_but_not_for_a_pinned_one(world):
    a, _ = await world.cluster("a", "b")
    spread = await world.submit(a, "spread", IDLE, kind="carried", count=9, parallel=2)
    pinned = await world.submit(a, "pinned", IDLE, kind="command", count=9, parallel=2)
    await asyncio.sleep(2)
    world.nats.partition("a")
    await world.kill(pinned)
    with refused("MX2030", "killed on node a only"):
        await world.kill(spread)


@pytest.mark.parametrize("terms", [{}, {"count": 2, "parallel": 2}])
@simulated
async def test_kill_on_a_standalone_node_survives_a_crash_in_the_grace_period(world, terms):
    (a,) = await world.cluster("a", is_member=False)
    job = await world.submit(a, "job", STUBBORN, kind="command", restart="lost", **terms)
    await asyncio.sleep(2)
    await world.kill(job)
    a.crash()
    await a.start()
    await asyncio.sleep(10)
    assert ((await world.status(job)).outcome, running(world)) == ("killed", {})


@simulated
async def test_kill_of_a_batch_includes_a_job_that_it_has_counted_as_lost(world):
    a, _ = await world.cluster("a", "b", cells=1)
    batch = await world.submit(a, "many", IDLE, kind="carried", count=50, parallel=4)
    await world.until(lambda: {*running(world).values()} == {"a", "b"})
    await asyncio.sleep(2)
    world.nats.partition("b")
    await status_when(batch, lambda status: status.batch.failed)
    await world.kill(batch)
    world.nats.heal("b")
    await asyncio.sleep(30)
    assert running(world) == {}


@simulated
async def test_batch_row_that_lands_after_the_kill_does_not_run(world, monkeypatch):
    async def time_out(rows, action):
        if isinstance(action, WriteJob) and action.row.batch and not action.last:
            held.append((rows, action))
            return None
        return await write(rows, action)

    a, _ = await world.cluster("a", "b")
    held, write = [], RowSync.write
    monkeypatch.setattr(RowSync, "write", time_out)
    batch = await world.submit(a, "many", IDLE, kind="carried", count=3, parallel=1)
    await asyncio.sleep(15)
    await world.kill(batch)
    rows, late = held[0]
    await write(rows, late)
    await asyncio.sleep(20)
    assert (running(world), stored_rows(world)[late.row.name].state) == ({}, "ended")


@simulated
async def test_job_with_an_energy_limit_can_be_paused_before_it_is_funded(world):
    (a,) = await world.cluster("a")
    terms = {"restart": "lost", "energy_max": "400 J", "start_after": "60 s"}
    job = await world.submit(a, "job", IDLE, **terms)
    await world.pause(job, a)
    assert (await world.status(job, a)).paused_by_user
    await world.resume(job, a)
    await world.running(job)


async def pending_attempt(world):
    """Returns nodes a and b, and a job of a that was paused before it could start on b."""
    a, b = await world.cluster("a", "b")
    await drain(a)
    async with drained(b):
        job = await world.submit(a, "job", IDLE, kind="carried", restart="lost")
        await a.client.ask(requests.pause("job"))
    await asyncio.sleep(20)
    status = await world.status(job)
    assert (status.node, status.state, bool(status.pid)) == ("b", "pending", True)
    await drain(a, on=False)
    return a, b, job


@pytest.mark.parametrize("outage_s", [1, 60])
@pytest.mark.parametrize("keeps_journal", [True, False])
@simulated
async def test_pending_attempt_runs_once_after_a_power_cut(world, keeps_journal, outage_s):
    a, b, job = await pending_attempt(world)
    journal = b.state / ATTEMPTS_FILE
    written = journal.read_bytes()
    b.lose_power()
    journal.write_bytes(written if keeps_journal else b"")
    await asyncio.sleep(outage_s)
    await b.start()
    await asyncio.sleep(30)
    await a.client.ask(requests.resume("job"))
    await asyncio.sleep(10)
    assert list(running(world)) == ["job"]
    await world.kill(job)
    await asyncio.sleep(10)
    for node in (a, b):
        assert not await node.client.ask(requests.processes())
    assert len(job.attempts) == 1


@pytest.mark.parametrize("terms", [{}, {"count": 2, "parallel": 1}])
@simulated
async def test_job_that_is_killed_while_it_compiles_does_not_start(world, terms):
    a, b = await world.cluster("a", "b")
    await drain(a)
    b.compile_s = 5
    job = world.define(a, "job", SPIN, **terms)
    submission = asyncio.create_task(world.send(job))
    await asyncio.sleep(1)
    await world.kill(job)
    await submission
    await asyncio.sleep(10)
    assert (await world.wait(job)).outcome == "killed"
    assert not any(one.attempts for one in world.all_jobs())
