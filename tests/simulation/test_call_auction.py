"""A node's accounts, grants and bids decide whose model calls get a provider's one slot."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster, open_unaudited
from support.simulation.world import J

CALL = Call(Amount(1_000, 10), Amount(2_000, 20), 0.1, slots=1)
CALLING = Script((Sleep(1), *[CALL] * 1_000))


def calls(job):
    jobs = job.members.values() if job.is_batch else [job]
    return sum(len(attempt.calls) for one in jobs for attempt in one.attempts)


async def crowd(world, node, name, count, kind="command", **options):
    return await world.submit(
        node, name, CALLING, kind=kind, count=count, parallel=count, **options
    )


@pytest.mark.slow
@pytest.mark.parametrize("payer", ["account", "grant", "grant of an account"])
@simulated
async def test_more_jobs_win_no_larger_share(world, payer):
    (node,) = await funded_cluster(world, "a", is_member=False)
    await world.open_account(node, "lab", 5_000 * J)
    batches = []
    for name, count in (("few", 3), ("many", 20)):
        if payer == "account":
            await world.open_account(node, name, 1_000 * J)
            options = {"account": name}
        else:
            account = "default" if payer == "grant" else "lab"
            options = {"grant": await world.make_grant(node, "1 kJ", account=account)}
        batches.append(await crowd(world, node, name, count, **options))
    await asyncio.sleep(15)
    assert calls(batches[0]) == pytest.approx(calls(batches[1]), rel=0.15)


@pytest.mark.slow
@simulated
async def test_accounts_bid_as_one_on_another_node(world):
    a, _ = await funded_cluster(world, "ab")
    await drain(a)
    jobs = {"few": [], "many": []}
    script = Script((Sleep(20), *CALLING.steps))  # A busy node claims no more jobs.
    for name, count in (("few", 3), ("many", 9)):
        await open_unaudited(a, name, "1 kJ")
        for number in range(count):
            job = await world.submit(a, f"{name}{number}", script, kind="carried", account=name)
            jobs[name].append(job)
    await world.until(lambda: all(map(calls, jobs["many"])))
    before = {name: sum(map(calls, jobs[name])) for name in jobs}
    await asyncio.sleep(15)
    few, many = (sum(map(calls, jobs[name])) - before[name] for name in jobs)
    assert few == pytest.approx(many, rel=0.15)
    assert few > 30


@pytest.mark.slow
@simulated
async def test_urgent_job_goes_first_and_pays_a_premium(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    others = await crowd(world, node, "other", 20)
    urgent = await world.submit(node, "urgent", CALLING, kind="command", urgency=1.0)
    await asyncio.sleep(10)
    assert calls(urgent) > 3 * calls(others) / 20
    assert urgent.attempts[0].premium_credits > 0
    reasons = {job.reason for job in await node.client.ask(requests.processes())}
    assert "waiting for a free slot for simulated" in reasons


@pytest.mark.parametrize("event", ["kill", "pause", "crash"])
@simulated
async def test_calls_that_wait_cost_nothing_and_block_no_other(world, event):
    (node,) = await funded_cluster(world, "a", is_member=False)
    slow = Script((Sleep(1), CALL._replace(duration_s=5)))
    await world.submit(node, "first", slow, kind="command")
    await asyncio.sleep(0.5)
    second = await world.submit(node, "second", slow, kind="command", urgency=1.0)
    third = await world.submit(node, "third", slow, kind="command")
    await asyncio.sleep(2)
    if event == "crash":
        node.crash()
        await node.start()
        assert not (await world.wait(second)).models
    else:
        await (world.kill(second) if event == "kill" else node.client.ask(requests.pause("second")))
        assert (await world.wait(third)).exit_code == 0
    assert not calls(second)
