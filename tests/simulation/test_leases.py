"""A node runs jobs only while it has a lease, whatever its clocks or NATS do."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.cluster.core.state_schema import LEASE_MS
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SHORT,
    SPIN,
    drain,
    drained,
    funded_cluster,
    join,
    on_row,
    reserved,
    running,
    stored_rows,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

DAY_S = 86_400
PAST_LEASE_S = LEASE_MS // 1_000 + 8
BUSY = {"script": SPIN, "funds": "1 kJ"}


async def placements(node):
    return {one.name: (one.node, one.pid) for one in await node.client.ask(requests.processes())}


@pytest.mark.parametrize("fault", ["suspend", "partition", "hung engine"])
@simulated
async def test_fenced_node_stops_reassigned_jobs_and_continues_the_rest(world, fault):
    a, b = await funded_cluster(world, "ab", cells=2)
    async with drained(a):
        moved = await world.submit(a, "moved", restart="lost", **BUSY)
        stays = await world.submit(a, "stays", **BUSY)
    await asyncio.sleep(2)
    if fault == "partition":
        world.nats.partition("b")
        b.has_had_faults = True
    else:
        b.pause(*(("engine",) if fault == "hung engine" else ()))
    await asyncio.sleep(PAST_LEASE_S)
    assert (await a.client.nodes())["b"].state == "fenced"
    assert [attempt.node for attempt in moved.attempts] == [b, a]
    cpu_ns = stays.attempts[0].cpu_ns
    await asyncio.sleep(2)
    assert stays.attempts[0].cpu_ns == cpu_ns
    world.nats.heal("b")
    b.resume()
    await asyncio.sleep(6)
    assert (await a.client.nodes())["b"].state == "up"
    assert [attempt.is_running for attempt in moved.attempts] == [False, True]
    assert stays.attempts[0].cpu_ns > cpu_ns
    assert running(world) == {"moved": "a", "stays": "b"}


@simulated
async def test_rejoining_node_reclaims_its_job_before_a_late_takeover_arrives(world):
    a, b = await funded_cluster(world, "ab")
    async with drained(a):
        job = await world.submit(a, "job", restart="lost", **BUSY)
    await asyncio.sleep(2)

    def delay_the_takeover(subject, data):
        if subject.endswith(".node.b") and b'"fenced"' in data:
            world.nats.delay("a", outbound_s=8)
            world.loop.call_later(1, world.nats.delay, "a")
            world.loop.call_soon(b.resume)

    world.store_listeners.append(delay_the_takeover)
    b.pause("api")
    await asyncio.sleep(PAST_LEASE_S + 12)
    (attempt,) = job.attempts
    assert (attempt.is_running, stored_rows(world)["job"].epoch) == (True, 2)


@simulated
async def test_job_is_not_rerun_if_its_node_crashes_before_publishing_its_start(world):
    (a,) = await funded_cluster(world, "a")
    job = await world.submit(a, "job", IDLE)
    await world.running(job)
    assert stored_rows(world)["job"].state == "reserved"
    a.crash()
    await join(a)
    assert (await world.wait(job)).outcome == "lost"
    assert [status.name for status in await a.client.ask(requests.processes(ended=True))] == ["job"]


@pytest.mark.parametrize(("before_s", "after_s"), [(40 * DAY_S, DAY_S), (DAY_S, 40 * DAY_S)])
@simulated
async def test_node_rejoins_with_a_different_boot_clock(world, before_s, after_s):
    a, b = (world.add_node(name, budget="100 kJ", cells=1) for name in "ab")
    a.clock.reboot(10 * DAY_S)
    b.clock.reboot(before_s)
    for node in (a, b):
        await join(node)
    async with drained(a):
        job = await world.submit(a, "job", Script((Sleep(5),)), restart="lost")
        await world.running(job)
        b.lose_power()
        b.clock.reboot(after_s)
        await join(b)
        status = await asyncio.wait_for(world.wait(job), 20)
    assert (status.exit_code, [attempt.node for attempt in job.attempts]) == (0, [b, b])


@simulated
async def test_wall_clock_steps_do_not_affect_jobs(world):
    a, b = await funded_cluster(world, "ab")
    for home, other in ((a, b), (b, a)):
        await world.submit(home, f"of-{home.name}", IDLE, restart="lost")
        await world.submit(other, f"pinned-{home.name}", IDLE, kind="command")
    before = await placements(a)
    for number, step_s in enumerate((DAY_S, -2 * DAY_S, DAY_S)):
        b.clock.step(step_s)
        await asyncio.sleep(PAST_LEASE_S)
        assert await placements(a) == await placements(b) == before
        assert (await world.wait(await world.submit(b, f"late{number}", SHORT))).exit_code == 0
    assert {len(job.attempts) for job in world.jobs.values()} == {1}


@pytest.mark.parametrize("has_backup", [True, False])
@simulated
async def test_store_rollback_reruns_no_job_and_duplicates_no_reservation(world, has_backup):
    empty = world.nats.snapshot()
    a, b = await funded_cluster(world, "ab")
    terms = {"restart": "lost", "funds": "10 J"}
    backups = []
    on_row(world, lambda row: row.name == "old", lambda: backups.append(world.nats.snapshot()))
    ended = await world.submit(a, "ended", IDLE, **terms)
    await world.submit(a, "old", IDLE, **terms)
    await world.kill(ended)
    await world.submit(a, "new", IDLE, **terms)
    await world.submit(b, "never", IDLE)
    await world.wait(short := await world.submit(a, "short", SHORT))
    await asyncio.sleep(3)
    before, credits = await placements(b), await reserved(a)
    assert credits >= 20 * J
    world.nats.rollback(backups[0] if has_backup else empty)
    for _ in range(PAST_LEASE_S + 10):
        await asyncio.sleep(1)
        assert (await a.client.ask(requests.supply())).granted_credits <= credits
    assert (await placements(b), await reserved(a)) == (before, credits)
    assert {node.state for node in (await b.client.nodes()).values()} == {"up"}
    assert {name: row.state for name, row in stored_rows(world).items()} == {
        **dict.fromkeys(("old", "new", "never"), "running"),
        **dict.fromkeys(("ended", "short"), "ended"),
    }
    assert (await world.wait(short, via=b)).exit_code == 0
    assert {len(job.attempts) for job in world.jobs.values()} == {1}


@simulated
async def test_energy_limit_holds_if_a_node_is_cut_off_as_it_starts_the_job(world):
    a, b = await funded_cluster(world, "ab")

    def cut_off():
        world.nats.partition("a")
        a.has_had_faults = True

    a.compile_s = 2
    on_row(world, lambda row: row.state == "reserved", lambda: world.loop.call_later(1, cut_off))
    await drain(b)
    job = await world.submit(a, "job", SPIN, restart="lost", funds="10 J", energy_max="10 J")
    await drain(b, on=False)
    ended = await world.wait(job, via=b)
    assert (ended.cause, ended.node) == ("energy_max", "b")
    assert sum(attempt.slot.burned for attempt in job.attempts) <= 10 * J


@simulated
async def test_late_heartbeat_from_before_a_power_failure_is_not_taken_for_a_copy(world):
    a, _ = await funded_cluster(world, "ab")
    world.nats.delay("a", outbound_s=10)
    await asyncio.sleep(5)
    world.nats.delay("a")
    a.lose_power()
    await a.start()
    await asyncio.sleep(2 * PAST_LEASE_S)
    assert (await world.wait(await world.submit(a, "job", SHORT))).outcome == "finished"
    assert (await a.client.nodes())["a"].state == "up"
