"""Defines and retries task lists, and checks their results and costs."""

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.records.task_results import TaskList
from support.simulation.machine.programs import Call, Script

FAIL = Script(exit_codes=(1,))
CALL = Call()
CENT = CALL.price.cost_microusd


def define(world, home, script, count, *, parallel=2, values=None, **options):
    tasks = TaskList(["n"], [[value] for value in values or map(str, range(1, count + 1))])
    terms = {"kind": "carried", "funds": "10 J", "tasks": tasks, "parallel": parallel}
    return world.define(home, "j", script, **terms | options)


async def retry(batch, via, **keys):
    """Retries a batch. The invariants then still forbid a second run of a task that succeeded."""
    for task in await via.client.tasks(batch.name, grant=batch.token):
        if task.result.outcome != "succeeded" and task.index in batch.members:
            earlier = batch.members.pop(task.index)
            earlier.name += " before a retry"
            batch.members[earlier] = earlier
    work = await via.client.ask(requests.retry_submission(batch.name), grant=batch.token)
    batch.options |= keys
    env = batch.submission("/").process.get("env", {})
    assert set(work.withheld_env) == env.keys()
    work = replace(work, process=work.process | keys | {"env": env})
    await via.client.ask(requests.submit(work), grant=batch.token)
    return await batch.home.world.wait(batch, via)


async def results(batch, via):
    return [task.result for task in await via.client.tasks(batch.name, grant=batch.token)]


def assert_true_costs(batch, found):
    jobs = list(batch.members.values())
    for index, result in enumerate(found, start=1):
        own = [job for job in jobs if job.name.partition(" ")[0] == f"j-{index}"]
        confirmed = result.cost_microusd - result.unconfirmed_microusd
        assert confirmed <= sum(job.invoice_microusd for job in own) <= result.cost_microusd
        assert result.attempts == sum(len(job.attempts) for job in own)
