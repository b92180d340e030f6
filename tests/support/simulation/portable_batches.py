"""Defines, interrupts and resumes judged batches that carry their files."""

from support.simulation.machine.programs import Call, Script, Write
from support.simulation.steps import IDLE, drain
from support.simulation.tasks import TaskBatch, send_resume

AGENT = Script((Call(), Write("{MAXWELL_TASK_ID}")))


def define(world, home, count=1, judges=(), **options):
    options = {"parallel": count, "judge": "simulated-judge", "funds": "10 J"} | options
    scripts = dict.fromkeys(range(1, count + 1), AGENT)
    batch = world.jobs["eval"] = TaskBatch(scripts, home, home, "carried", options)
    batch.next_judges = list(judges)
    return batch


async def finish(batch, via=None):
    return (await batch.home.world.wait(batch, via)).batch


async def resume(batch, via, **fields):
    await send_resume(batch, via, **fields)
    return await finish(batch, via)


def agent_runs(batch):
    return [attempt for job in batch.members.values() for attempt in job.attempts]


async def start_long_judge(world, batch, worker):
    others = [node for node in world.nodes.values() if node is not worker]
    batch.next_judges = [IDLE]
    await drain(*others)
    await world.send(batch)
    await world.until(lambda: not batch.next_judges)
    await drain(*others, on=False)
