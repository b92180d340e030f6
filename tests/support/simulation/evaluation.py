"""The scenario of an evaluation: a task list under limits that bind, a loss, and its retry."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.errors import MaxwellError
from maxwell.units import parse_cost_microusd
from support.simulation import faults
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.machine.programs import Call, Compute, Script, Write
from support.simulation.recovery import HANDOVER_S, end_faults, eventually, remove_lost
from support.simulation.reports import check_tasks
from support.simulation.tasks import STEPS, TaskBatch
from support.simulation.workload import draw_call
from support.simulation.world import J


class Story(NamedTuple):
    """A fault scenario, and the batch options that it requires."""

    run: Callable
    kinds: tuple = ("carried",)
    limits: tuple = ("", "total", "total", "daily", "each")
    percents: tuple = (50, 80, 200)
    """The limit, relative to the price of all tasks."""
    restarts: tuple = ("never", "lost")
    shapes: tuple = ((6, 2), (6, 3), (6, 6), (8, 3), (10, 2))
    """The number of tasks, and of each one's calls."""
    sizes: tuple = (2, 3)
    """The number of nodes for a carried batch."""
    failures: tuple = (0, 1, 3)
    is_judged: bool = False


async def evaluate(world, number):
    """Runs a task list through one of the `STORIES`, and completes it with one retry."""
    rng, story = world.plan, STORIES[number % len(STORIES)]
    kind = rng.choice(story.kinds)
    size = rng.choice(story.sizes if kind == "carried" else (1, 2))
    supply = {} if world.seed % 2 else rng.choice([{"power": "40 W"}, {"budget": "100 kJ"}])
    nodes = await world.cluster(*"abc"[:size], is_member=size > 1, **supply)
    batch = world.jobs["eval"] = await _define(world, story, kind, has_account=bool(supply))
    terms = {key: value for key, value in batch.options.items() if key != "tasks"}
    world.note(f"configuration: {size} nodes, {supply}, {len(batch.scripts)} {batch.kind}, {terms}")
    if story.run is _bad_node:
        batch.bad_node = rng.choice(nodes)
    await world.send(batch, batch.origin)
    await story.run(world, batch)
    if any(node.has_had_faults for node in world.survivors):
        await end_faults(world)
    status = await _finish(world, batch)
    if len(world.survivors) < size:
        if await _has_retryable_task(batch, world.survivors[0]) and rng.random() < 0.6:
            await _retry(world, batch, percent=200)
            await _finish(world, batch)
        await remove_lost(world)
        await asyncio.sleep(HANDOVER_S)
        status = await _finish(world, batch)
    if batch.bad_node and batch.bad_node.name not in status.batch.avoided_nodes:
        batch.bad_node = None  # It has failed too few tasks to stand out, so its owner repairs it.
    if status.exit_code and story.run is _remote_calls:
        status = await _try_retry(world, batch, percent=0) or status  # The limit must bind again.
    if status.exit_code:
        status = await _retry_with_just_enough(world, batch)
        if status.exit_code:
            world.fail("a retry completes", f"{status.reason}: {status.batch.failures}")


def _calls(scripts):
    return [step for script in scripts for step in script.steps if isinstance(step, Call)]


def _price_microusd(scripts):
    return sum(call.price.cost_microusd for call in _calls(scripts))


def _bound_microusd(scripts):
    return max(call.bound.cost_microusd for call in _calls(scripts))


def _dollars(microusd):
    return f"{microusd // 10**6}.{microusd % 10**6:06} USD"


def _scripts(rng, count, calls, margin_microusd):
    terms = {"slots": rng.choice((0, 0, 3)), "declined_share": rng.choice((0, 0.05))}
    terms["margin_microusd"], scripts = margin_microusd, {}
    for index in range(1, count + 1):
        steps = [draw_call(rng, 1_000, rng.uniform(0.1, 2) / calls, **terms) for _ in range(calls)]
        steps.insert(rng.randint(0, calls), Write("{MAXWELL_TASK_ID}.{MAXWELL_TASK_ATTEMPT}"))
        scripts[index] = Script((Compute(0.02), *steps))
    return scripts


async def _define(world, story, kind, *, has_account):
    rng, nodes = world.plan, world.survivors
    margin_microusd = 100_000 if story.run is _remote_calls else rng.choice((1_000, 10_000, 40_000))
    scripts = _scripts(rng, *rng.choice(story.shapes), margin_microusd)
    home = origin = rng.choice(nodes)
    options = {"parallel": rng.randint(2, len(scripts) // 2 + 1)}
    options["restart"] = rng.choice(story.restarts)
    if has_account:
        await world.open_account(home, "lab", (5_000 if home.config.budget_uj else 200) * J)
        options |= {"account": "lab", "funds": "2 J"}
        origin = rng.choice(nodes) if kind == "carried" else home
    account = options.get("account", "default")
    limit_microusd = _price_microusd(scripts.values()) * rng.choice(story.percents) // 100
    limit_microusd += margin_microusd
    limit = rng.choice(story.limits)
    if limit == "total":
        options["total_spend_max"] = _dollars(limit_microusd)
    elif limit == "each":
        options["spend_max"] = _dollars(
            limit_microusd // len(scripts) + _bound_microusd(scripts.values())
        )
    elif limit == "daily":
        await _limit_account(home, home, account, limit_microusd)
    if rng.random() < 0.2:
        options["failures_max"] = rng.randint(1, 3)
    if limit != "each" and rng.random() < 0.25:
        options["escalate"] = f"model={','.join(STEPS)}"
        options["command"] = ["simulated-program", "eval", "{model}"]
    if story.is_judged:
        options["judge"] = "simulated-judge"
    batch = TaskBatch(scripts, home, origin, kind, options)
    for index in rng.sample(list(scripts), rng.choice(story.failures)):
        steps = scripts[index].steps
        rejected = draw_call(rng, 1_000, 0)._replace(answers=("rejected",))
        is_wrong = "escalate" in options or rng.random() < 0.5
        batch.failing[index] = Script(steps, (1,)) if is_wrong else Script((*steps[:3], rejected))
    return batch


async def _limit_account(via, home, account, limit_microusd):
    home.world.audit.on_daily_limit(home, account, limit_microusd)
    name = f"{account}@{home.name}" if home.is_member else account
    await via.client.ask(requests.limit_account(name, f"{_dollars(limit_microusd)}/day"))


# Faults during the batch.


async def _victim(world, batch):
    """Waits until some of the batch has run, and returns the node that a fault should hit."""
    rng = world.plan
    for _ in range(rng.randrange(len(batch.scripts))):
        if not await world.next_note(r"on \w (starts|ends)", timeout_s=3):
            break
    node = await faults.await_moment(world) or batch.origin
    return rng.choice((node, batch.home, rng.choice(world.survivors)))


async def _await_call(world, nodes):
    """Returns one of the nodes while it has a call in flight, if possible not its first."""
    pattern, node = rf"on ([{''.join(node.name for node in nodes)}]) calls a model", nodes[0]
    for _ in range(world.plan.randint(2, 5)):
        if match := await world.next_note(pattern, timeout_s=2):
            node = world.nodes[match[1]]
    return node


async def _calling_worker(world, batch):
    """Drains the batch's home, and returns another node while it has a call in flight."""
    await batch.home.client.drain(deadline="1h")
    return await _await_call(world, [node for node in world.survivors if node is not batch.home])


async def _remote_calls(world, batch):
    """Calls with large bounds compete for a limit, and every refusal must be necessary."""
    await batch.home.client.drain(deadline="1h")
    await _finish(world, batch)
    await batch.home.client.drain(on=False)
    if restarted := [job for job in batch.members.values() if len(job.attempts) > 1]:
        world.fail("a drain waits", f"{restarted[0]} was restarted")


async def _bad_node(_world, batch):
    batch.bad_node.note("cannot run the batch's program")


async def _loss(world, batch):
    faults.destroy(await _victim(world, batch))


async def _loss_of_home(world, batch):
    await _victim(world, batch)
    faults.destroy(batch.home)


async def _loss_of_worker(world, batch):
    faults.destroy(await _calling_worker(world, batch))
    await batch.home.client.drain(on=False)


async def _two_losses(world, batch):
    """Results outlive both of their nodes, if there is time for a new copy in between."""
    await _finish(world, batch)
    await asyncio.sleep(HANDOVER_S)
    workers = Counter(job.attempts[-1].node for job in batch.members.values())
    busiest = max(world.survivors, key=lambda node: (node is not batch.origin, workers[node]))
    for node in world.plan.sample((busiest, batch.origin), 2):
        faults.destroy(node)
        await asyncio.sleep(faults.TAKEOVER_S)


async def _late_results(world, batch):
    """A worker returns only after the batch has ended, been retried, and changed its holder."""
    home = batch.home
    node = await _calling_worker(world, batch)
    world.counts["partition"] += 1
    node.has_had_faults = True
    world.nats.partition(node.name)
    await home.client.drain(on=False)
    await eventually(world, "the batch ends", world.wait, batch, home)
    if await _has_retryable_task(batch, home):
        await _retry(world, batch, home, percent=200)
        await eventually(world, "the batch ends", world.wait, batch, home)
    await asyncio.sleep(HANDOVER_S)
    if world.plan.random() < 0.5:
        home.crash()
    else:
        faults.destroy(home)
    await asyncio.sleep(faults.TAKEOVER_S)
    world.nats.heal(node.name)

    async def is_corrected():
        return not (await world.status(batch, node)).batch.silent_nodes

    await eventually(world, "the new holder corrects the batch", is_corrected)


async def _maintenance(world, batch):
    """A drained node takes no jobs, even after a restart."""
    rng = world.plan
    node = rng.choice(world.survivors)
    await node.client.drain(**rng.choice(({}, {}, {"deadline": "1h"})))
    await faults.inject(rng.choice((faults.restart, faults.crash, faults.power_cut)), node, 1)
    await world.until(node.client.has_lease)
    await asyncio.sleep(HANDOVER_S)
    if (state := (await node.client.nodes())[node.name].state) != "draining":
        world.fail("a drain lasts", f"node {node.name} is {state} after its restart")


async def _silent_worker(world, batch):
    """Calls in flight are written off, and must be corrected when their node returns."""
    node = await _calling_worker(world, batch)
    fault = faults.inject(faults.partition, node, world.plan.uniform(19, 28))
    await asyncio.gather(fault, batch.home.client.drain(on=False))


async def _silent_home(world, batch):
    """A home and its adopter both change the accounts, which must then be merged."""
    await faults.inject(faults.partition, await _await_call(world, [batch.home]), faults.TAKEOVER_S)


async def _crash_between_calls(world, batch):
    node = await _await_call(world, [batch.home])
    world.counts["crash"] += 1
    world.plan.choice((node.crash, node.crash_engine, node.lose_power))()


async def _absence(world, batch):
    fault = world.plan.choice((faults.crash, faults.power_cut, faults.restart, faults.pause))
    await faults.inject(fault, await _victim(world, batch), world.plan.uniform(18, 40))


async def _disturbance(world, batch):
    rng, node = world.plan, await _victim(world, batch)
    async with asyncio.TaskGroup() as tasks:
        for fault in faults.draw_kinds(world, world.survivors):
            tasks.create_task(faults.inject(fault, node, rng.choice((2, 2, 8, 28))))
            node = await faults.await_moment(world) or node


_ANY_KIND = ("carried", "carried", "carried", "command")
STORIES = (
    Story(_absence, _ANY_KIND, is_judged=True),
    Story(_loss_of_home),
    Story(_remote_calls, limits=("total",), percents=(50, 80)),
    Story(_silent_worker, percents=(80, 200)),
    Story(_crash_between_calls, ("command",), ("total", "each"), restarts=("lost",)),
    Story(_silent_home, limits=("daily", "total"), percents=(200,), restarts=("lost",)),
    Story(_loss, shapes=((12, 18), (20, 6))),
    Story(_bad_node, limits=("", "each"), shapes=((16, 1),)),
    Story(_absence, _ANY_KIND),
    Story(_disturbance, _ANY_KIND),
    Story(
        _late_results,
        limits=("",),
        restarts=("never",),
        shapes=((8, 2),),
        sizes=(3,),
        failures=(3,),
    ),
    Story(_two_losses, limits=("",), shapes=((30, 1),), sizes=(3,), failures=(0,)),
    Story(_maintenance, shapes=((6, 2),), is_judged=True),
    Story(_loss_of_worker, restarts=("lost",)),
    Story(_remote_calls, limits=("daily",), percents=(50, 80)),
)
"""Seeds take these in turn. Their number is odd, so that each also meets default options."""


# The user's recovery steps.


async def _finish(world, batch):
    """Waits for the batch through any node, checks its results, and returns its status."""
    via = world.plan.choice(world.survivors)
    if len(world.survivors) == 1 < len(world.nodes):
        await eventually(world, "the batch ends", _has_ended_on_last_node, world, batch, via)
    await eventually(world, "the batch ends", world.wait, batch, via)
    if not world.is_calm:  # Jobs that were counted as lost continue once their node returns.
        await eventually(world, "the batch's late jobs end", _is_idle, world)
    return await check_tasks(world, batch, via)


async def _has_ended_on_last_node(world, batch, node):
    """Removes the lost nodes only if the batch asks for that, because its results have no copy."""
    status = await world.status(batch, node)
    if any("waits until two nodes" in text and "node rm" in text for text in status.warnings):
        await remove_lost(world)
    return status.outcome is not None


async def _is_idle(world):
    return not any(one.is_running for job in world.all_jobs() for one in job.attempts)


async def _has_retryable_task(batch, via):
    """Returns whether an unsuccessful task cannot be running on a silent node."""
    tasks = await via.client.tasks(batch.name)
    return any(task.result.cause not in ("", "node_lost") for task in tasks)


async def _retry_with_just_enough(world, batch):
    """Retries with the true price of the remaining tasks, which Maxwell cannot know.

    It starts no task with less than the mean cost left, so only cheap tasks may need more.
    """
    status = await _try_retry(world, batch, percent=100)
    if status is not None and (status.cause != "spend_max" or status.batch.failed):
        return status
    results = [task.result for task in await world.survivors[0].client.tasks(batch.name)]
    spent = sum(result.cost_microusd for result in results)
    confirmed = spent - sum(result.unconfirmed_microusd for result in results)
    mean = confirmed // max(1, sum(result.outcome == "succeeded" for result in results))
    left = parse_cost_microusd(batch.options["total_spend_max"], what="total") - spent
    if left >= mean:
        world.fail("a retry completes", f"it stops with {left} µUSD, for tasks of {mean} µUSD")
    await _retry(world, batch, percent=200)
    return await _finish(world, batch)


async def _try_retry(world, batch, *, percent):
    """Returns the status after a retry, or None if that is rejected for lack of room."""
    try:
        await _retry(world, batch, percent=percent)
    except MaxwellError as error:
        if error.code != "MX1006":
            raise
        return None
    return await _finish(world, batch)


async def _retry(world, batch, via=None, *, percent=100):
    """Starts a retry. At 100%, limits have just enough room, so nothing may have counted twice."""
    via = via or world.plan.choice(world.survivors)
    tasks = await via.client.tasks(batch.name)
    left = [batch.scripts[one.index] for one in tasks if one.result.outcome != "succeeded"]
    need_microusd = _price_microusd(left) * (len(STEPS) if "escalate" in batch.options else 1)
    need_microusd = need_microusd * min(percent, 100) // 100
    need_microusd += sum(one.result.cost_microusd for one in tasks) + _bound_microusd(left)
    need_microusd = need_microusd * max(percent, 100) // 100
    limits = {"total_spend_max": _dollars(need_microusd), "spend_max": "1 USD"}
    limits = {key: value for key, value in limits.items() if key in batch.options}
    if not limits:
        await _limit_account(via, batch.home, batch.account, need_microusd)
    batch.options |= limits
    batch.retries += 1
    if "failures_max" in batch.options:
        batch.failing.clear()  # Wrong answers on a first step would rightly stop the batch again.
    work = await via.client.ask(requests.retry_submission(batch.name))
    process = work.process | limits | {"env": PROVIDER_KEY}
    await via.client.ask(requests.submit(replace(work, process=process)))
