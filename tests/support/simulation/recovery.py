"""The end of every run: the faults stop, all work must finish, and the books must balance."""

import asyncio

from maxwell.client import requests
from maxwell.errors import MaxwellError
from support.simulation.world import attempted

RECOVERY_S = 400
"""The time in which a cluster must finish its work once the faults have stopped."""
DETECTION_S = 9
"""The time in which a node notices a fault that has just ended, such as a rollback."""
HANDOVER_S = 2
"""The time in which a returning node gets its accounts, and its pinned jobs, back."""


async def recover(world):
    """Ends all faults, starts every node that can start, and removes the others."""
    await end_faults(world)
    await remove_lost(world)


async def end_faults(world):
    world.note("the faults have stopped")
    world.nats.clear_faults()
    nodes = world.survivors
    for node in nodes:
        node.clear_faults()
    await asyncio.sleep(DETECTION_S)
    await asyncio.gather(*(_rejoin(world, node) for node in nodes))
    await asyncio.sleep(HANDOVER_S)


async def remove_lost(world):
    nodes = world.survivors
    for lost in world.nodes.values():
        if all(node.name != lost.name for node in nodes):
            await eventually(world, f"{lost.name} is removed", _remove, nodes[0], lost)


async def _remove(node, lost):
    return lost.name not in await node.client.nodes() or await node.client.remove(lost)


async def _rejoin(world, node):
    await node.start()
    if node.is_member:
        await eventually(world, f"{node.name} has a lease", node.client.has_lease, interval_s=0.2)
        await eventually(world, f"{node.name} takes jobs", lambda: node.client.drain(on=False))


async def finish_without_lost(world):
    """Checks that the survivors finish their work while destroyed nodes are still members."""

    async def has_finished():
        await _resume_jobs(world)
        for node in world.survivors:
            listed = await node.client.ask(requests.processes())
            if any(one.outcome is None and one.state != "unknown" for one in listed):
                return False
        return True

    await eventually(world, "every job ends before any removal", has_finished)


async def settle(world):
    """Checks that every job ends, and that every reservation is then refunded."""
    await eventually(world, "every job ends", _have_jobs_ended, world, world.survivors)
    await eventually(world, "every reservation is settled", _is_settled, world.survivors)


async def close_books(world):
    """Checks every bill, then stops the nodes and audits their records."""
    nodes = world.survivors
    await eventually(world, "every reservation is settled", _is_settled, nodes)
    await asyncio.sleep(2)  # Usage is committed once a second.
    await world.audit.check_books()
    await asyncio.gather(*(node.stop() for node in nodes))
    for node in nodes:
        world.audit.check_records(node)


async def eventually(world, goal, condition, *args, interval_s=1):
    try:
        await world.until(
            lambda: attempted(condition(*args)), timeout_s=RECOVERY_S, interval_s=interval_s
        )
    except TimeoutError:
        world.fail("progress", f"not within {RECOVERY_S} s: {goal}{await _unfinished(world)}")
        await asyncio.sleep(0)


async def _unfinished(world):
    """Describes the jobs and reservations that each node still has."""
    text = ""
    for node in world.survivors:
        for job in await attempted(node.client.ask(requests.processes())) or ():
            text += f"\n  {node.name} lists {job.name}: {job.state} on {job.node}, {job.reason}"
        for grant in await attempted(node.client.reservations()) or ():
            text += f"\n  {node.name} lists {grant}"
    return text


async def _resume_jobs(world):
    nodes = world.survivors
    for job in world.jobs.values():
        if job.is_pause_sent and not job.is_over:  # Even a pause that failed may take effect.
            await attempted(world.undo_pause(job, nodes[0] if job.home.is_destroyed else job.home))


async def _have_jobs_ended(world, nodes):
    await _resume_jobs(world)
    if any(node.daemon.engine.processes.current for node in nodes):
        return False
    for job in world.jobs.values():
        if job.is_over or job.answer == "rejected":
            continue
        try:
            status = await world.status(job, nodes[0] if job.home.is_destroyed else job.home)
        except MaxwellError as error:
            if not (job.token or error.code == "MX2002"):
                raise
            if job.answer == "accepted" and not (job.token or job.home.is_destroyed):
                world.fail("no job is lost", f"{job.name} was accepted, but: {error}")
        else:
            if status.outcome is None:
                return False
            world.audit.on_final_status(job, status)
        job.is_over = True
    return True


async def _is_settled(nodes):
    for node in nodes:
        if node.daemon.engine.processes.current or await node.client.reservations():
            return False
        if node.is_member:
            members = (await node.client.nodes()).values()
            if any(m.accounts_on and m.state == "up" for m in members):
                return False
            holders = {account.node for account in await node.client.ask(requests.accounts())}
            if not holders >= {peer.name for peer in nodes}:
                return False
    return True
