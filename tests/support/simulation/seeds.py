"""The scenario of a seed: a drawn configuration, workload and set of faults, and then recovery."""

import asyncio

from maxwell.client import requests
from maxwell.errors import MaxwellError
from support.simulation import faults
from support.simulation.client import NoReplyError
from support.simulation.evaluation import evaluate
from support.simulation.machine.programs import Compute, Script
from support.simulation.recovery import (
    close_books,
    end_faults,
    eventually,
    finish_without_lost,
    remove_lost,
    settle,
)
from support.simulation.reports import check_reports
from support.simulation.workload import Workload
from support.simulation.world import MIDDAY_S, J, attempted


async def run_seed(world):
    """Runs everything that `world.seed` decides."""
    world.has_fixed_limits, accounts = True, {}
    if world.seed % 4 < 2:
        await evaluate(world, (world.seed + 1) // 2)
    else:
        nodes, accounts = await _set_up(world)
        await _disturb(world, nodes, Workload(world, accounts))
        await end_faults(world)
        await finish_without_lost(world)
        await remove_lost(world)
    await settle(world)
    await check_reports(world)
    await _serve_again(world, accounts)
    await close_books(world)


async def _set_up(world):
    rng = world.plan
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


async def _disturb(world, nodes, workload):
    """Sends requests and injects faults, often within milliseconds of an event."""
    rng, kinds = world.plan, faults.draw_kinds(world, nodes)
    homes = nodes[: rng.choice((1, 1, len(nodes)))]
    may_destroy = len(nodes) > 1 and faults.rollback not in kinds and rng.random() < 0.3
    async with asyncio.TaskGroup() as tasks:
        for _ in range(rng.randint(2, 4)):
            home = rng.choice(homes)
            for _ in range(rng.randint(1, 5)):
                tasks.create_task(workload.submit(workload.define_job(home)))
                await asyncio.sleep(rng.choice((0, 0.01, 0.3)))
            node = await faults.await_moment(world) or rng.choice((home, rng.choice(nodes)))
            if may_destroy and rng.random() < 0.5:
                may_destroy = False
                faults.destroy(node)
            else:
                duration_s = rng.choice((2, 8, 28, 40)) * rng.uniform(0.8, 1.2)
                tasks.create_task(faults.inject(rng.choice(kinds), node, duration_s))
            for _ in range(rng.randint(0, 3)):
                await asyncio.sleep(rng.expovariate(1))
                tasks.create_task(workload.act())
        if len(nodes) > 1 and faults.rollback not in kinds and rng.random() < 0.25:
            await rng.choice((_take_over, _take_over, _time_out))(world, homes[0], workload)


async def _take_over(world, home, workload):
    """Has a peer, or a new API process, continue the billing of a home's remote jobs."""
    await attempted(home.client.drain())
    for _ in range(4):
        await workload.submit(workload.define_job(home))
    await workload.start_long_job(home)
    await world.next_note(rf"on [^{home.name}] ends", timeout_s=5)
    await asyncio.sleep(world.plan.random())
    if not home.is_destroyed:
        kinds = (faults.crash, faults.partition, faults.api_crash)
        await faults.inject(world.plan.choice(kinds), home, faults.TAKEOVER_S)


async def _time_out(world, home, workload):
    """Holds back a home's writes from the moment that it has reserved the funds of a new job."""
    await attempted(home.client.drain())
    await asyncio.sleep(1)
    submission = asyncio.create_task(workload.start_long_job(home))
    await world.next_note(rf"{home.name} stores \S+\.ledger\.", timeout_s=3)
    await faults.inject(
        world.plan.choice((faults.stuck_messages, faults.no_quorum)), home, faults.TAKEOVER_S
    )
    await submission


async def _serve_again(world, accounts):
    """Checks that valid requests succeed at the first try, even just after a planned absence."""
    rng, nodes = world.plan, world.survivors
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
