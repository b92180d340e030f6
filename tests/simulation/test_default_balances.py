"""Refilled jobs start with little and are kept alive, and jobs that wait for credits say so."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.engine import engine
from maxwell.views.status_text import wait_notices
from support.simulation.machine.host import MEMORY_BYTES
from support.simulation.machine.programs import Allocate, Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    drain,
    funded_cluster,
    open_unaudited,
    running,
    status_when,
    why,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

AGENT = {"kind": "command", "spend_max": "1 USD"}
BUSY = Script((Compute(10**5),))


async def standalone(world, **settings):
    return (await world.cluster("a", is_member=False, **settings))[0]


async def batch(world, node, name, script, count, **options):
    return await world.submit(node, name, script, count=count, parallel=count, **options)


async def notices(node):
    return list(wait_notices(await node.client.ask(requests.processes())).values())


@pytest.mark.parametrize(
    "options",
    [
        {"kind": "command"},
        {"kind": "command", "top_up": True},
        {"kind": "module", "energy_max": "1 kJ", "memory_max": "64 MiB"},
    ],
)
@simulated
async def test_default_node_starts_hundreds_of_jobs_at_once(world, options):
    await batch(world, await standalone(world), "job", IDLE, 200, **options)
    await world.until(lambda: len(running(world)) == 200, timeout_s=2, interval_s=0.5)


@simulated
async def test_small_grant_starts_many_jobs(world):
    node = await standalone(world)
    grant = await world.make_grant(node, "100 J")
    await batch(world, node, "job", IDLE, 30, grant=grant, **AGENT)
    await asyncio.sleep(10)
    assert len(running(world)) == 30
    assert not any(job.bankrupt_in_ms for job in await node.client.ask(requests.processes()))


@simulated
async def test_account_with_credits_to_spare_fills_balances(world):
    node = await standalone(world)
    for name, funds, joules in (("default", {}, 20), ("explicit", {"funds": "50 J"}, 50)):
        job = await world.submit(node, name, IDLE, **AGENT, **funds)
        assert (await world.running(job)).slot.funded == joules * J


@simulated
async def test_default_node_sustains_full_memory_and_busy_cores(world):
    node = await standalone(world)
    await open_unaudited(
        node, "lab", f"{node.ledger.balance('default')} uJ"
    )  # Only income is left.
    script = Script((Allocate((MEMORY_BYTES >> 20) // 8), Compute(10**5)))
    job = await batch(world, node, "job", script, 8, **AGENT)
    await asyncio.sleep(30)
    attempts = [member.attempts[0] for member in job.members.values()]
    before_ns = sum(attempt.cpu_ns for attempt in attempts)
    await asyncio.sleep(30)
    assert len(running(world)) == 8
    assert sum(attempt.cpu_ns for attempt in attempts) - before_ns > 2 * 29 * 10**9
    assert all(attempt.slot.rent > 20 * J for attempt in attempts)


@simulated
async def test_memory_burst_survives_an_account_that_busy_jobs_have_drained(world, monkeypatch):
    monkeypatch.setattr(engine, "LARGE_FLEET_SIZE", 0)  # A large node reacts more slowly.
    node = await standalone(world, power="8 W", idle_power="4 W")
    await open_unaudited(node, "lab", f"{node.ledger.balance('default')} uJ")
    script = Script((Compute(3), Allocate(6_000), Sleep(10**5)))
    await world.submit(node, "large", script, **AGENT)
    await batch(world, node, "busy", BUSY, 4, **AGENT)
    await asyncio.sleep(50)
    assert len(running(world)) == 5
    (notice,) = await notices(node)
    assert "spends more than its income; restart the node with a higher --power" in notice
    assert "It is waiting for credits" in await why(world.jobs["busy"].member(1))


@pytest.mark.parametrize(
    ("settings", "account", "advice"),
    [
        ({}, "default", "stop other jobs"),
        ({"power": "40 W"}, "default", "restart the node with a higher --power, or without it"),
        ({}, "lab", "add credits with `maxwell account fund lab ENERGY`"),
    ],
)
@simulated
async def test_pending_jobs_say_what_to_change(world, settings, account, advice):
    node = await standalone(world, **settings)
    await open_unaudited(node, "lab", "0 J", share="50%")
    for name in "xy":
        job = await world.submit(node, name, IDLE, kind="command", funds="9 kJ", account=account)
    await asyncio.sleep(2)
    reason = (
        f"waiting for credits until account {account!r} has 9 kJ; "
        f"omit --funds to start with less, or {advice}"
    )
    assert await notices(node) == [f"x and 1 more are {reason}"]
    assert reason in await why(job)


@simulated
async def test_batch_says_that_its_queue_waits_for_credits(world):
    node = await standalone(world, budget="50 J")
    job = await batch(world, node, "job", Script((Sleep(5),)), 3, kind="command", funds="20 J")
    await asyncio.sleep(2)
    (notice,) = await notices(node)
    assert notice.startswith("job is waiting for credits")
    assert "a higher --budget" in await why(job)
    assert (await world.wait(job)).reason is None


@simulated
async def test_cluster_batch_says_that_it_waits_for_a_reservation(world):
    a, _ = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "30 J")
    await drain(a)
    job = await batch(world, a, "job", Script((Sleep(5),)), 2, account="lab")
    waiting = await status_when(job, lambda status: status.reason)
    assert "waiting for account 'lab' on node a to have 20 J" in waiting.reason
    assert (await status_when(job, lambda status: not status.reason)).outcome is None


@simulated
async def test_waiting_batch_is_not_counted_beside_its_pending_job(world):
    node = await standalone(world, power="40 W")
    await batch(world, node, "job", IDLE, 3, kind="command", funds="9 kJ")
    await asyncio.sleep(2)
    (notice,) = await notices(node)
    assert " is waiting for credits" in notice
