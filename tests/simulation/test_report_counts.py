"""A judged, escalating batch has the same counts in every report, on one node or on three."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.records.model_bill import total
from support.simulation.machine.programs import Call, Script
from support.simulation.portable_batches import resume
from support.simulation.scenario import simulated
from support.simulation.steps import SPIN, drain, funded_cluster, settled
from support.simulation.tasks import STEPS, TaskBatch

pytestmark = pytest.mark.slow

CALLS = (
    Call(answers=("rejected",), is_awaited=False, is_ignored=True),
    Call(is_discarded=True),
    Call(duration_s=5),
)


@pytest.mark.parametrize("names", ["a", "abc"])
@simulated
async def test_each_attempt_and_call_counts_once(world, names):
    home, *peers = nodes = await funded_cluster(world, names)
    options = {"parallel": 1, "judge": "simulated-judge", "funds": "20 J"}
    options["escalate"] = f"model={','.join(STEPS)}"
    batch = world.jobs["eval"] = TaskBatch({1: Script(CALLS)}, home, home, "carried", options)
    batch.failing = {1: Script(CALLS, exit_codes=(1,))}
    if peers:
        await drain(home, peers[1])
    await world.send(batch)
    await asyncio.sleep(3)
    await home.client.ask(requests.pause(batch.name))
    await world.wait(batch)
    if peers:  # Each attempt is the first process of its node, so both get the same number.
        await drain(peers[0])
        await drain(peers[1], on=False)
    await resume(batch, home)
    await settled(home)

    expected = 2 * len(CALLS), sum(job.invoice_microusd for job in batch.jobs_of(1))
    for node in nodes:
        bill = total((await world.status(batch, node)).models)
        assert (bill.calls, bill.cost_microusd) == expected
        assert (bill.failed, bill.discarded) == (2, 2)
        (task,) = await node.client.tasks(batch.name)
        assert (task.result.calls, task.result.cost_microusd) == expected
        assert len(set(task.result.pids)) == (1 if peers else 2)
        calls = await node.client.calls(batch.name)
        assert (len(calls), sum(call.cost_microusd for call in calls)) == expected
        (day,) = await node.client.usage()
        assert (day.model_calls, day.model_cost_microusd) == expected
        assert day.ended == task.result.attempts == 2


@pytest.mark.parametrize("names", ["a", "ab"])
@simulated
async def test_accounts_count_the_jobs_that_wait_for_a_core(world, names):
    home, *peers = await funded_cluster(world, names, is_member=len(names) > 1)
    kind = "carried" if peers else "command"
    busy = [await world.submit(home, name, SPIN, kind=kind, funds="50 J") for name in "xyz"]
    await asyncio.sleep(1)
    assert len(await home.client.ask(requests.processes())) == len(busy)
    accounts = await home.client.ask(requests.accounts())
    assert sum(account.processes for account in accounts) == len(busy)
    for job in busy:
        await world.kill(job)
