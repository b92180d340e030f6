"""A command without funds is refilled, running or paused, until its default budget is spent."""

import asyncio

import pytest
from msgspec.structs import replace

from maxwell.client import requests
from maxwell.cluster.jobs.remote_top_up import RemoteTopUps
from maxwell.engine.subsystems.guest_api.routes import usage_fields
from maxwell.node import event_loop
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import Loop
from support.simulation.machine import cells, gateway
from support.simulation.machine.programs import Allocate, Call, Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SHORT,
    SPIN,
    balance,
    drain,
    funded_cluster,
    open_unaudited,
    settled,
    status_when,
    why,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

HOUR_S = 3_600
LARGE = Script((Allocate(4_000), Sleep(20), Compute(0.1)))
"""Pays 1.6 J of rent a second."""
AGENT = Script((Allocate(300), Sleep(1), Call()))
AT_LIMIT = {"kind": "command", "spend_max": "0.001 USD", "on_spend_max": "pause"}


async def standalone(world, **settings):
    return (await world.cluster("a", is_member=False, **settings))[0]


async def fast_forward(duration_s, step_s):
    """Lets time pass in long epochs, which make refills rarer than on a real node."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cells, "SLICE_S", step_s)
        patch.setattr(event_loop, "EPOCH_NS", step_s * 10**9)
        await asyncio.sleep(duration_s)
    await asyncio.sleep(step_s)


@simulated
async def test_busy_loop_goes_bankrupt(world):
    job = await world.submit(await standalone(world), "job", SPIN, kind="command")
    await asyncio.sleep(10)
    assert not (await world.status(job)).warnings
    await fast_forward(HOUR_S, 2)
    ended = await world.wait(job)
    assert (ended.outcome, ended.paid_credits // (1_000 * J)) == ("bankrupt", 9)
    (warning,) = ended.warnings
    assert "a tenth of its default budget of 10 kJ" in warning


@simulated
async def test_paused_jobs_survive_the_night(world, monkeypatch):
    loop = Loop(tools=("search",), steps=9, cost=NOTHING, is_runaway=True)
    monkeypatch.setattr(gateway, "_RECORD", replace(gateway._RECORD, loop=loop))
    node = await standalone(world)
    jobs = [
        await world.submit(node, "limit", AGENT, **AT_LIMIT),
        await world.submit(node, "loop", AGENT, kind="command", on_loop="pause"),
        await world.submit(node, "user", AGENT, kind="command"),
    ]
    await status_when(jobs[2], lambda status: status.memory_bytes == 300 << 20)
    await world.pause(jobs[2])
    await asyncio.sleep(3)
    await fast_forward(12 * HOUR_S, 60)
    for job in jobs:
        assert "can wait up to 8.5 h" in str(await why(job))
    jobs[0].options["spend_max"] = "1 USD"
    await node.client.ask(requests.fund("limit", None, spend_max="1 USD"))
    await node.client.ask(requests.fund("loop", None, resume=True))
    await world.resume(jobs[2])
    assert [(await world.wait(job)).outcome for job in jobs] == ["finished"] * 3


@pytest.mark.parametrize(
    "limit", [{"energy_max": "10 J"}, {"funds": "20 J"}, {"pause_reserve": "9 J"}]
)
@simulated
async def test_limit_ends_a_pause_when_predicted(world, limit):
    job = await world.submit(await standalone(world), "job", AGENT, **AT_LIMIT, **limit)
    paused = await status_when(job, lambda status: status.paused)
    expected_s = world.loop.time() + paused.bankrupt_in_ms / 1e3
    await fast_forward(paused.bankrupt_in_ms / 1e3 - 5, 1)
    assert "ran out of energy while paused" in (await world.wait(job)).reason
    assert world.loop.time() == pytest.approx(expected_s, abs=2)


@pytest.mark.parametrize("payer", ["income", "budget", "grant"])
@pytest.mark.parametrize("funds", [{}, {"funds": "20 J"}])
@simulated
async def test_only_explicit_funds_are_a_cap(world, payer, funds):
    node = await standalone(world, **({"budget": "1 kJ"} if payer == "budget" else {}))
    grant = await world.make_grant(node, "300 J") if payer == "grant" else None
    job = await world.submit(node, "job", LARGE, kind="command", grant=grant, **funds)
    assert (await world.wait(job)).outcome == ("bankrupt" if funds else "finished")


@simulated
async def test_job_stored_with_default_funds_is_refilled(world):
    node = await standalone(world)
    job = await world.submit(node, "job", LARGE, kind="command", funds="20 J")
    (entry,) = node.daemon.engine.processes
    entry.config = replace(entry.config, has_default_funds=True)
    del job.options["funds"]
    assert (await world.wait(job)).outcome == "finished"


@pytest.mark.parametrize("script", [SHORT, LARGE, Script((Compute(10),))])
@simulated
async def test_home_account_refills_only_a_long_job(world, monkeypatch, script):
    sent, request = [], RemoteTopUps._request
    monkeypatch.setattr(RemoteTopUps, "_request", lambda *args: sent.append(1) or request(*args))
    a, _ = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    await drain(a)
    ended = await world.wait(await world.submit(a, "job", script, kind="carried", account="lab"))
    assert (ended.outcome, ended.node, bool(sent)) == ("finished", "b", script != SHORT)
    await settled(a)
    assert await balance(a, "lab") == 1_000 * J - ended.paid_credits


@pytest.mark.parametrize("names", ["a", "ab"])
@simulated
async def test_remaining_dollars_include_the_total_of_the_batch(world, names):
    nodes = await funded_cluster(world, names)
    await drain(*nodes[:-1])
    terms = {"kind": "carried", "count": 2, "parallel": 2, "total_spend_max": "1 USD"}
    await world.submit(nodes[0], "job", Script((Call(), *IDLE.steps)), **terms)
    await asyncio.sleep(10)
    engine = nodes[-1].daemon.engine
    left = [usage_fields(engine, entry)["remaining_microusd"] for entry in engine.processes]
    assert max(left) == 980_000  # A remote job knows the total as of its own last call.
