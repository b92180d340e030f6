"""Steps and checks that the stories about money and batches share."""

import asyncio

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import total
from support.simulation.jobs import PROVIDER_KEY
from support.simulation.machine.programs import Call, Script
from support.simulation.recovery import close_books, settle
from support.simulation.reports import check_reports
from support.simulation.steps import (
    await_holder,
    balance,
    drain,
    funded_cluster,
    join,
    open_unaudited,
    refused,
)
from support.simulation.tasks import STEPS, TaskBatch
from support.simulation.world import J

LAB_CREDITS = 1_000 * J
ABSENCES = ("crash", "stop", "pause", "partition")
ESCALATE = {"escalate": f"model={','.join(STEPS)}"}
JUDGE = {"judge": "simulated-judge"}


def dollars(microusd):
    return f"{microusd / 1e6:.6f} USD"


def priced_call(rng, duration_s=0.2):
    """Returns a call, its price and its reservation, both in micro-dollars."""
    price = rng.randint(5, 20) * 1_000
    bound = price + rng.randint(1, 4) * 1_000
    return Call(Amount(J, price), Amount(2 * J, bound), duration_s), price, bound


def expect(found, expected):
    assert found == expected, f"expected {expected}, found {found}"


def invoice(world):
    return sum(job.invoice_microusd for job in world.all_jobs())


async def leave(node, how):
    """Applies one of `ABSENCES`, or `destroy`."""
    node.world.counts[how] += 1
    node.has_had_faults = True
    if how == "partition":
        node.world.nats.partition(node.name)
    elif how == "stop":
        await node.stop()
    else:
        getattr(node, how)()


async def come_back(node):
    """Ends an absence, and waits until the node has its accounts. Removes a destroyed node."""
    world = node.world
    if node.is_destroyed:
        await world.survivors[0].client.remove(node)
        await asyncio.sleep(3)
    else:
        world.nats.heal(node.name)
        node.resume()
        await join(node)
        await await_holder(node, home=node.name)
        await asyncio.sleep(1)


async def restart(node):
    """Restarts a node or its API process, too quickly for a takeover."""
    await leave(node, node.world.plan.choice(("crash", "stop", "crash_api")))
    await come_back(node)


async def run_only_on(*nodes):
    await drain(*(one for one in nodes[0].world.survivors if one not in nodes))


async def limit_lab(via, microusd):
    await via.client.ask(requests.limit_account("lab", f"{dollars(microusd)}/day"))
    via.world.audit.on_daily_limit(via.world.nodes["a"], "lab", microusd)


async def lab_bill(via):
    """Returns the calls, cost and unconfirmed cost that the report has for the account `lab`."""
    rows = [row for row in await via.client.usage() if "lab" in (row.account, row.payer)]
    fields = "model_calls", "model_cost_microusd", "unconfirmed_microusd"
    return tuple(sum(getattr(row, field) for row in rows) for field in fields)


async def job_bill(job, via):
    bill = total((await via.world.status(job, via)).models)
    return bill.calls, bill.cost_microusd, bill.unconfirmed_microusd


async def expect_room(via, microusd, **payer):
    """Spends the rest of a limit of node a, which must be exactly this amount."""
    world = via.world
    calls = tuple(Call(Amount(0, cost), Amount(0, cost), 0.1) for cost in (microusd, 100))
    name, terms = f"probe{len(world.jobs)}", {"kind": "command", "funds": "1 J"} | payer
    job = await world.submit(world.nodes["a"], name, Script(calls), via=via, **terms)
    await asyncio.wait_for(world.wait(job, via), 20)
    job.is_over = True
    expect(job.invoice_microusd, microusd)


def task_list(home, scripts, *, origin=None, **options):
    """Returns a carried task list of the account `lab`, which has not been submitted yet."""
    options = {"account": "lab", "funds": "10 J", "parallel": len(scripts)} | options
    batch = TaskBatch(dict(enumerate(scripts, 1)), home, origin or home, "carried", options)
    home.world.jobs[batch.name] = batch
    return batch


async def start_retry(batch, via, **limits):
    work = await via.client.ask(requests.retry_submission(batch.name))
    batch.options |= limits
    batch.retries += 1
    process = work.process | limits | {"env": PROVIDER_KEY}
    await via.client.ask(requests.submit(replace(work, process=process)))


def runs(batch):
    """Returns how often each task's program has started."""
    return [sum(len(job.attempts) for job in batch.jobs_of(index)) for index in batch.scripts]


async def check_all(world):
    """Ends a story, whose faults must be over, with the checks of every report and bill."""
    await settle(world)
    await check_reports(world)
    await close_books(world)


async def lab_cluster(world, names):
    """Starts nodes, of which the first is the home of the account `lab`."""
    nodes = await funded_cluster(world, names)
    await open_unaudited(nodes[0], "lab", f"{LAB_CREDITS} uJ")
    return nodes


async def expect_free(via, account, percent=100):
    """Checks which part of an account's balance is neither held nor withheld."""
    world, free = via.world, await balance(via, account) * percent // 100
    with refused("MX1301"):
        await world.make_grant(via, f"{free + J // 2} uJ", account=account)
    await world.revoke(via, await world.make_grant(via, f"{free - J // 2} uJ", account=account))
