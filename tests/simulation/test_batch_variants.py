"""A cluster keeps a batch's variants together under a total, and through a failover."""

import asyncio

import pytest
from msgspec.structs import replace

from maxwell.client import requests
from maxwell.client.task_lists.multiplication import multiplied
from maxwell.records.task_results import TaskList
from support.simulation.machine.programs import Script
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, await_holder, funded_cluster
from support.simulation.task_batches import CALL, define, results

pytestmark = pytest.mark.slow

VARY = {"model": ["a", "b", "c"]}
TASKS = multiplied(TaskList(["n"], [[value] for value in "123456"]), VARY)


@simulated
async def test_exhausted_total_leaves_the_first_tasks_with_every_variant(world):
    a, b = await funded_cluster(world, "ab")
    terms = {"tasks": TASKS, "total_spend_max": "0.10 USD"}
    batch = await world.send(define(world, a, Script((CALL,)), 0, **terms))
    status = await world.wait(batch, b)
    solved = status.batch.succeeded
    assert status.cause == "spend_max"
    assert 6 <= solved <= 10
    scores = [result.score for result in await results(batch, b)]
    assert scores == ["solved"] * solved + ["unscored"] * (18 - solved)


@simulated
async def test_adopter_counts_a_pilot_in_original_tasks(world):
    a, b = await funded_cluster(world, "ab")
    first_task = replace(TASKS, rows=TASKS.rows[:3])
    batch = await world.send(define(world, a, SHORT, 0, tasks=first_task, env={}))
    assert (await world.wait(batch, b)).batch.succeeded == 3

    await asyncio.sleep(2)
    a.crash()
    await await_holder(b)
    batch.options["tasks"] = TASKS
    kept = await b.client.ask(requests.retry_submission("j", resume=True))
    await b.client.ask(requests.submit(replace(kept, tasks=TASKS, tasks_max=2)))
    progress = (await world.wait(batch, b)).batch
    assert (progress.succeeded, progress.vary) == (6, VARY)
