"""A job pays for the same number of runs, whether it is pinned or another node runs it."""

import asyncio
from typing import NamedTuple

import pytest

from maxwell.client import requests
from maxwell.cluster.jobs.result_delivery import ResultDelivery
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster, join, stored_rows
from support.simulation.tasks import STEPS, TaskBatch, send_resume
from support.simulation.world import attempted

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

FAULTS = 4
"""A fault strikes this many runs, so a job that is always restarted pays for five."""
RUNS_MAX = 6
"""A job that starts this many runs would never end."""


async def crash_node(run):
    run.node.crash()
    await join(run.node)


async def crash_node_for_long(run):
    """Keeps the node down until a peer has dealt with a portable job."""
    world, name = run.node.world, run.job.name
    run.node.crash()
    if not run.job.is_pinned:
        await world.until(lambda: stored_rows(world)[name].state != "running", interval_s=1)
    await join(run.node)


async def stop_node(run):
    await run.node.stop()
    await join(run.node)


async def crash_supervisor(run):
    run.supervisor.crash()


class Case(NamedTuple):
    """`form` is `job`, `task` or `escalation`. `code` and `judge` are the exit codes."""

    form: str
    restart: str
    runs: int
    code: int = 0
    judge: int | None = None
    fault: object = None

    def __str__(self):
        fault = self.fault.__name__ if self.fault else "calm"
        return f"{self.form}-{self.restart}-code_{self.code}-judge_{self.judge}-{fault}"


CASES = [
    Case("job", "on-failure", judge=127, runs=1),
    Case("escalation", "never", fault=crash_node, runs=3),
    Case("job", "never", code=1, runs=1),
    Case("job", "lost", code=1, runs=1),
    Case("job", "on-failure", runs=1),
    Case("job", "on-failure", code=1, runs=2),
    Case("job", "on-failure", code=75, runs=2),
    Case("job", "on-failure", code=1, judge=1, runs=2),
    Case("job", "always", judge=127, runs=1),
    Case("job", "always", judge=0, runs=RUNS_MAX),
    Case("job", "never", fault=crash_node, runs=1),
    Case("job", "lost", fault=crash_node, runs=5),
    Case("job", "on-failure", fault=stop_node, runs=5),
    Case("job", "lost", fault=crash_supervisor, runs=5),
    Case("job", "on-failure", fault=crash_supervisor, runs=2),
    Case("task", "on-failure", judge=127, runs=1),
    Case("task", "on-failure", judge=75, runs=1),
    Case("task", "on-failure", judge=1, runs=2),
    Case("task", "on-failure", code=75, judge=0, runs=3),
    Case("task", "always", judge=0, runs=1),
    Case("task", "always", judge=1, runs=1),
    Case("task", "never", judge=0, fault=crash_node, runs=1),
    Case("task", "lost", judge=0, fault=crash_node, runs=5),
    Case("escalation", "never", code=1, runs=2),
    Case("escalation", "on-failure", code=1, runs=4),
    Case("escalation", "always", runs=1),
    Case("escalation", "always", code=1, runs=2),
    Case("escalation", "never", fault=crash_node_for_long, runs=3),
    Case("escalation", "never", fault=crash_supervisor, runs=3),
    Case("escalation", "lost", fault=crash_node, runs=5),
]


def define(world, home, kind, case):
    run_s = 8 if case.fault else 1  # A shutdown lets a short task finish.
    script = Script((Call(duration_s=0.1), Sleep(run_s)), (case.code,))
    options = {"restart": case.restart, "funds": "10 J"}
    if case.restart == "on-failure":
        options["retries"] = 1
    if case.judge is not None:
        options["judge"] = "simulated-judge"
    if case.form == "escalation":
        options["escalate"] = f"model={','.join(STEPS)}"
    if case.form == "job":
        job = world.define(home, "eval", script, kind=kind, **options)
    else:
        job = TaskBatch({1: script}, home, home, kind, options | {"parallel": 1})
        world.jobs["eval"] = job
    job.next_judges = [Script(exit_codes=(case.judge,))] * RUNS_MAX
    return job


def paid_runs(world):
    return [run for job in world.all_jobs() for run in job.attempts if run.calls]


async def wait_through_faults(job):
    while True:
        status = await attempted(job.home.client.ask(requests.wait(job.name), timeout_s=600))
        await asyncio.sleep(3)  # `wait` also returns at some exits that a restart follows.
        latest = await attempted(job.home.client.ask(requests.process(job.name)))
        if status and latest and latest.outcome and latest.pid == status.pid:
            return


async def check_paid_runs(world, case, kind):
    if kind == "carried":
        home, _ = await funded_cluster(world, "ab")
        await drain(home)
    else:
        (home,) = await funded_cluster(world, "a")
    job = await world.send(define(world, home, kind, case))
    assert await count_further_runs(world, job, case.fault) == case.runs
    return job


async def count_further_runs(world, job, fault):
    earlier = len(paid_runs(world))
    ended = asyncio.create_task(wait_through_faults(job))
    for count in range(RUNS_MAX):
        await world.until(lambda n=earlier + count: ended.done() or len(paid_runs(world)) > n)
        if ended.done():
            break
        if job.is_batch:
            job.retries += 1  # The table, and not an invariant, says which repeats are due.
        if fault and count < FAULTS:
            await asyncio.sleep(0.5)
            await fault(paid_runs(world)[-1])
    ended.cancel()
    return len(paid_runs(world)) - earlier


@pytest.mark.parametrize("kind", ["command", "carried"], ids=["pinned", "portable"])
@pytest.mark.parametrize("case", CASES, ids=str)
@simulated
async def test_number_of_paid_runs(world, case, kind):
    await check_paid_runs(world, case, kind)


@pytest.mark.parametrize("kind", ["command", "carried"], ids=["pinned", "portable"])
@simulated
async def test_resume_pays_for_as_many_runs_of_a_task_that_crashes_its_node(world, kind):
    case = Case("escalation", "never", fault=crash_node, runs=3)
    batch = await check_paid_runs(world, case, kind)
    await send_resume(batch, batch.home)
    assert await count_further_runs(world, batch, case.fault) == case.runs


@pytest.mark.parametrize(("kind", "runs"), [("command", 3), ("carried", 5)])
@simulated
async def test_only_a_portable_escalation_outlasts_any_number_of_shutdowns(world, kind, runs):
    """A rolling restart interrupts a pinned task once, but can meet a portable one on each node."""
    await check_paid_runs(world, Case("escalation", "never", runs, fault=stop_node), kind)


@pytest.mark.parametrize("restart", ["lost", "on-failure"])
@simulated
async def test_drain_does_not_repeat_a_job_that_is_saving_its_results(world, monkeypatch, restart):
    save, is_drained = ResultDelivery.save, asyncio.Event()

    async def slow_save(*arguments):
        await is_drained.wait()
        return await save(*arguments)

    monkeypatch.setattr(ResultDelivery, "save", slow_save)
    home, _ = await funded_cluster(world, "ab")
    job = await world.send(define(world, home, "carried", Case("job", restart, runs=1)))
    run = await world.running(job)
    await world.until(lambda: run.is_recorded)
    await drain(run.node)
    await asyncio.sleep(2)
    is_drained.set()
    await wait_through_faults(job)
    assert len(paid_runs(world)) == 1


@pytest.mark.parametrize("restart", ["lost", "on-failure"])
@simulated
async def test_move_survives_a_crash_of_the_api_process(world, restart):
    home, _ = await funded_cluster(world, "ab")
    script = Script((Sleep(10),), ignores_sigterm=True)
    job = await world.submit(home, "job", script, kind="carried", restart=restart)
    run = await world.running(job)
    await drain(run.node)
    await world.until(lambda: run.supervisor.is_in_grace_period)
    await drain(run.node, on=False)
    run.node.crash_api()
    await wait_through_faults(job)
    status = await world.status(job)
    assert (status.exit_code, status.restarts, status.attempts.failures) == (0, 1, 0)
