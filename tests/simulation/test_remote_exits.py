"""The report counts a job's exit and its result once, whichever node has run it."""

import asyncio

import pytest

from maxwell.cluster.core.state_schema import JobRow, RemoteAttempt
from maxwell.cluster.jobs.bill_delivery import BillSender, bills_of
from maxwell.errors import NodeError
from maxwell.records.api.daily_usage import Used
from support.simulation.machine.programs import Call, Script
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, drain, funded_cluster, join, settled
from support.simulation.tasks import TaskBatch

AGENT = Script((Call(duration_s=0.1),))
OPTIONS = {"judge": "simulated-judge", "funds": "10 J"}


async def home_and_worker(world, place):
    if place == "local":
        (home,) = await funded_cluster(world, "a")
        return home, home
    home, worker = await funded_cluster(world, "ab")
    await drain(home)
    return home, worker


async def counts(home):
    await settled(home)
    await asyncio.sleep(1.5)  # Usage is committed once a second.
    (day,) = await home.client.usage()
    return {"results": day.results, "ended": day.ended, "calls": day.model_calls}


@pytest.mark.parametrize("place", ["local", "remote", "remote with a stored bill"])
@simulated
async def test_only_accepted_tasks_are_results(world, monkeypatch, place):
    async def fail(*_):
        raise NodeError("the holder is unreachable", code="MX2031")

    if place == "remote with a stored bill":
        monkeypatch.setattr(BillSender, "_post", fail)
    home, _ = await home_and_worker(world, place)
    scripts = dict.fromkeys((1, 2, 3, 4), AGENT)
    batch = TaskBatch(scripts, home, home, "carried", OPTIONS | {"parallel": 1})
    batch.next_judges = [Script(exit_codes=(code,)) for code in (0, 1, 0, 127)]
    world.jobs["eval"] = batch
    await world.wait(await world.send(batch))
    assert await counts(home) == {"results": 2, "ended": 4, "calls": 4}


@pytest.mark.parametrize("place", ["local", "remote"])
@simulated
async def test_judge_that_outlasts_a_crash_adds_no_exit(world, place):
    home, worker = await home_and_worker(world, place)
    job = world.define(home, "eval", AGENT, kind="carried", **OPTIONS)
    job.next_judges = [IDLE]
    await world.send(job)
    await world.until(lambda: job.judges)
    await asyncio.sleep(1)
    worker.crash()
    await join(worker)
    assert (await world.wait(job)).exit_code == 0
    assert await counts(home) == {"results": 1, "ended": 1, "calls": 1}


@pytest.mark.parametrize(("fields", "results"), [({}, 0), ({"is_accepted": True}, 1)])
def test_bill_omits_the_results_that_rewards_have_counted(fields, results):
    """A bill that release 0.5.0 has stored has no further fields."""
    attempt = RemoteAttempt("b", 1, "share", used=Used(results=5).counters, **fields)
    (bill,) = bills_of(JobRow(name="job", id="1", home="a", work=""), attempt)
    assert bill.used.results == results
