"""The scenario of a seed: a drawn configuration, workload and set of faults, and then recovery."""

import asyncio

from maxwell.client import requests
from maxwell.errors import MaxwellError
from simulation import faults
from simulation.client import NoReplyError
from simulation.machine.programs import Compute, Script
from simulation.recovery import close_books, eventually, recover, settle
from simulation.workload import Workload
from simulation.world import MIDDAY_S, J, attempted

TAKEOVER_S = 35
MOMENTS = (
    r"(\w) stores \S+ at \d+: waiting",
    r"(\w) stores \S+ at \d+: reserved",
    r"(\w) stores \S+\.ledger\.",
    r"on (\w) starts",
    r"on (\w) calls a model",
    r"on (\w) ends",
)
"""Events in the trace that open a short window for a fault, and the nodes that they concern."""


async def run_seed(world):
    """Runs everything that `world.seed` decides."""
    nodes, accounts = await _set_up(world)
    await _disturb(world, nodes, Workload(world, accounts))
    await recover(world)
    await settle(world)
    await _serve_again(world, accounts)
    await close_books(world)


async def _set_up(world):
    rng = world.rng
    size = rng.choice((1, 2, 2, 2, 2, 3, 3, 3, 4))
    supply = rng.choice([{}, {"power": "40 W"}, {"budget": "100 kJ"}, {"budget": "100 kJ"}])
    if world.seed % 2:
        supply = None  # Default options, and only default accounts.
    cells = {} if supply is None else {"cells": rng.choice((1, 1, 2, 4))}
    world.unix_s = MIDDAY_S + rng.choice((0, 0, 43_200 - rng.uniform(5, 30)))
    world.note(f"configuration: {size} nodes, {supply}, {cells}")
    nodes = await world.cluster(*"abcd"[:size], is_member=size > 1, **(supply or {}), **cells)
    for node in nodes:
        node.compile_s = rng.choice((0.02, 0.02, 0.02, 2))
    accounts = {}
    for node in nodes if supply is None else ():
        if rng.random() < 0.25:
            await node.client.ask(requests.limit_account("default", "0.1 USD/day"))
            world.audit.on_daily_limit(node, "default", 100_000)
    for node in () if supply is None else nodes:
        name = accounts[node] = f"lab-{node.name}"
        limit = rng.choice((None, None, None, "0.1 USD/day"))
        funds_uj = 10_000 * J if "budget" in supply else 200 * J
        await world.open_account(node, name, funds_uj, spend_max=limit)
        if limit:
            world.audit.on_daily_limit(node, name, 100_000)
        if rng.random() < 0.4:
            await world.make_grant(node, "60 J", account=name, spend_max="0.1 USD")
    return nodes, accounts


def _fault_kinds(world, nodes):
    """Returns a few kinds of fault. Few kinds at a time reach deeper states than all at once."""
    rng = world.rng
    if len(nodes) == 1:
        return rng.sample(faults.OF_MACHINES, rng.randint(1, 4))
    if rng.random() < 0.1:
        # NATS and the nodes' caches are the only copies of a row, so one of them must be whole.
        return [faults.rollback, rng.choice(faults.HARMLESS)]
    kinds = (*faults.OF_MACHINES, *faults.OF_LINKS, *faults.OF_LINKS, *faults.OF_NATS)
    return rng.sample(kinds, rng.randint(1, 4))


async def _disturb(world, nodes, workload):
    """Sends requests and injects faults, often within milliseconds of an event."""
    rng, kinds = world.rng, _fault_kinds(world, nodes)
    homes = nodes[: rng.choice((1, 1, len(nodes)))]
    may_destroy = len(nodes) > 1 and faults.rollback not in kinds and rng.random() < 0.1
    async with asyncio.TaskGroup() as tasks:
        for _ in range(rng.randint(2, 4)):
            home = rng.choice(homes)
            for _ in range(rng.randint(1, 5)):
                tasks.create_task(workload.submit(workload.define_job(home)))
                await asyncio.sleep(rng.choice((0, 0.01, 0.3)))
            node = await _await_moment(world) or rng.choice((home, rng.choice(nodes)))
            if may_destroy and rng.random() < 0.5:
                may_destroy = False
                world.counts["destroyed node"] += 1
                node.destroy()
            else:
                duration_s = rng.choice((2, 8, 28, 40)) * rng.uniform(0.8, 1.2)
                tasks.create_task(_inject(rng.choice(kinds), node, duration_s))
            for _ in range(rng.randint(0, 3)):
                await asyncio.sleep(rng.expovariate(1))
                tasks.create_task(workload.act())
        if len(nodes) > 1 and faults.rollback not in kinds and rng.random() < 0.25:
            await rng.choice((_take_over, _take_over, _time_out))(world, homes[0], workload)


async def _await_moment(world):
    """Waits for the time of the next fault. Returns the node that it should hit, if any."""
    rng = world.rng
    if rng.random() < 0.5:
        await asyncio.sleep(rng.choice((0.03, 0.03, 1, 3)) * rng.random())
        return None
    match = await world.next_note(rng.choice(MOMENTS), timeout_s=3)
    await asyncio.sleep(rng.choice((0, 0.003)) * rng.random())
    return match and world.nodes[match[1]]


async def _take_over(world, home, workload):
    """Has a peer, or a new API process, continue the billing of a home's remote jobs."""
    await attempted(home.client.drain())
    for _ in range(4):
        await workload.submit(workload.define_job(home))
    await workload.start_long_job(home)
    await world.next_note(rf"on [^{home.name}] ends", timeout_s=5)
    await asyncio.sleep(world.rng.random())
    if not home.is_destroyed:
        kinds = (faults.crash, faults.partition, faults.api_crash)
        await _inject(world.rng.choice(kinds), home, TAKEOVER_S)


async def _time_out(world, home, workload):
    """Holds back a home's writes from the moment that it has reserved the funds of a new job."""
    await attempted(home.client.drain())
    await asyncio.sleep(1)
    submission = asyncio.create_task(workload.start_long_job(home))
    await world.next_note(rf"{home.name} stores \S+\.ledger\.", timeout_s=3)
    await _inject(world.rng.choice((faults.stuck_messages, faults.no_quorum)), home, TAKEOVER_S)
    await submission


async def _inject(fault, node, duration_s):
    world = node.world
    world.counts[fault.__name__.replace("_", " ")] += 1
    node.note(f"FAULT {fault.__name__} for {duration_s:.1f} s")
    if fault not in faults.HARMLESS:
        is_local = fault in (*faults.OF_MACHINES, *faults.OF_LINKS)
        for affected in (node,) if is_local else world.nodes.values():
            affected.has_had_faults = True
    await fault(node, duration_s)
    node.note(f"END of {fault.__name__}")


async def _serve_again(world, accounts):
    """Checks that valid requests succeed at the first try, even just after a planned absence."""
    rng, nodes = world.rng, world.survivors
    node = rng.choice(nodes)
    try:
        if len(nodes) > 1 and rng.random() < 0.3:
            await _leave_and_return(world, node, next(peer for peer in nodes if peer is not node))
            await node.client.ask(requests.limit_account(accounts.get(node, "default"), None))
        for grant in await node.client.ask(requests.grants()):
            await node.client.ask(requests.revoke_grant(grant.id))
        job = await world.submit(node, "last", Script((Compute(0.1),)), funds="1 J")
        status = await world.wait(job, rng.choice(nodes))
    except (MaxwellError, NoReplyError) as error:
        world.fail("requests succeed", f"node {node.name}: {error}")
    else:
        if (status.outcome, status.exit_code) != ("finished", 0):
            world.fail("requests succeed", f"the last job did not succeed: {status}")


async def _leave_and_return(world, node, peer):
    """Has a peer take over a node's accounts, and returns once the node has a lease again."""
    await node.stop()
    await eventually(world, "a node is removed", peer.client.remove, node)
    await asyncio.sleep(2)
    await node.start()
    await world.until(node.client.has_lease, interval_s=0.01)
