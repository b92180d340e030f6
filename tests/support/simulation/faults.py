"""The faults that a seed can draw. Each lasts for `duration_s`, and then undoes itself."""

import asyncio
import shutil

from maxwell.cluster.core.state_schema import HEARTBEAT_MS


async def _restart_after(node, duration_s, fault):
    """Applies a fault that kills the engine: at once, or around one of its next commits."""
    rng = node.world.plan
    if rng.random() < 0.5:
        node.fail_at_commit(fault, count=rng.randint(1, 3), is_durable=rng.random() < 0.5)
        await asyncio.sleep(2)
    if node.is_up:
        fault()
    await asyncio.sleep(duration_s)
    await node.start()


async def crash(node, duration_s):
    await _restart_after(node, duration_s, node.crash)


async def engine_crash(node, duration_s):
    await _restart_after(node, duration_s, node.crash_engine)


async def power_cut(node, duration_s):
    await _restart_after(node, duration_s, node.lose_power)


async def api_crash(node, _duration_s):
    node.crash_api()


async def cell_crash(node, _duration_s):
    node.crash_cell()


async def restart(node, duration_s):
    if node.is_up:
        await node.stop()
        await asyncio.sleep(duration_s)
        await node.start()


async def pause(node, duration_s):
    node.pause(*node.world.plan.choice([(), (), ("engine",), ("api",)]))
    await asyncio.sleep(duration_s)
    node.resume()


async def full_disk(node, duration_s):
    fault = node.world.plan.choice(["is_full", "is_on_reserve"])
    setattr(node.disk, fault, True)
    await asyncio.sleep(duration_s)
    setattr(node.disk, fault, False)
    await node.start()


async def clock_step(node, duration_s):
    step_s = node.world.plan.choice((-1, 1)) * node.world.plan.choice((5, 7_200, 400 * 86_400))
    node.clock.step(step_s)
    await asyncio.sleep(duration_s)
    node.clock.step(-step_s)


async def partition(node, duration_s):
    node.nats.partition(node.name)
    await asyncio.sleep(duration_s)
    node.nats.heal(node.name)


async def lost_replies(node, duration_s):
    node.nats.lose_replies(node.name, node.world.plan.choice((0.1, 0.5, 1)))
    await asyncio.sleep(duration_s)
    node.nats.lose_replies(node.name, 0)


async def late_messages(node, duration_s):
    """Delays a node's writes, or everything that it receives, often past their timeouts."""
    direction = node.world.plan.choice(("outbound_s", "inbound_s"))
    node.nats.delay(node.name, **{direction: duration_s * node.world.plan.uniform(0.1, 1)})
    await asyncio.sleep(duration_s)
    node.nats.delay(node.name)


async def stuck_messages(node, duration_s):
    """Holds back a node's next writes, or the replies to them, for the whole duration."""
    node.nats.delay(node.name, **{node.world.plan.choice(("outbound_s", "inbound_s")): duration_s})
    await asyncio.sleep(1)
    node.nats.delay(node.name)
    await asyncio.sleep(duration_s)


async def no_quorum(node, duration_s):
    node.nats.stall_jetstream(True)
    await asyncio.sleep(duration_s)
    node.nats.stall_jetstream(False)


async def stale_reads(node, duration_s):
    node.nats.stale_reads(0.5)
    await asyncio.sleep(duration_s)
    node.nats.stale_reads(0)


async def nats_restart(node, duration_s):
    if node.nats.is_running:
        node.nats.stop()
        await asyncio.sleep(duration_s)
        node.nats.start()


async def nats_full(node, duration_s):
    node.nats.is_full = True
    await asyncio.sleep(duration_s)
    node.nats.is_full = False


async def rollback(node, duration_s):
    """Restores a backup. Nodes notice only if it is older than their last heartbeats."""
    snapshot = node.nats.snapshot()
    await asyncio.sleep(duration_s + HEARTBEAT_MS / 1_000)
    node.world.note("nats: rolls back")
    node.nats.rollback(snapshot)


HARMLESS = (cell_crash, clock_step)
"""These hide nothing from the cluster."""
OF_MACHINES = (crash, engine_crash, power_cut, api_crash, restart, pause, full_disk, *HARMLESS)
OF_LINKS = (partition, lost_replies, late_messages, stuck_messages)
OF_NATS = (no_quorum, stale_reads, nats_restart, nats_full)
"""These affect every node."""
TAKEOVER_S = 35
"""A fault that lasts this long lets a peer take over."""
MOMENTS = (
    r"(\w) stores \S+ at \d+: waiting",
    r"(\w) stores \S+ at \d+: reserved",
    r"(\w) stores \S+\.ledger\.",
    r"on (\w) starts",
    r"on (\w) calls a model",
    r"on (\w) ends",
)
"""Events in the trace that open a short window for a fault, and the nodes that they concern."""


def draw_kinds(world, nodes):
    """Returns a few kinds of fault. Few kinds at a time reach deeper states than all at once."""
    rng = world.plan
    if len(nodes) == 1:
        return rng.sample(OF_MACHINES, rng.randint(1, 4))
    if rng.random() < 0.1:
        # NATS and the nodes' caches are the only copies of a row, so one of them must be whole.
        return [rollback, rng.choice(HARMLESS)]
    kinds = (*OF_MACHINES, *OF_LINKS, *OF_LINKS, *OF_NATS)
    return rng.sample(kinds, rng.randint(1, 4))


async def await_moment(world):
    """Waits for the time of the next fault. Returns the node that it should hit, if any."""
    rng = world.plan
    if rng.random() < 0.5:
        await asyncio.sleep(rng.choice((0.03, 0.03, 1, 3)) * rng.random())
        return None
    match = await world.next_note(rng.choice(MOMENTS), timeout_s=3)
    await asyncio.sleep(rng.choice((0, 0.003)) * rng.random())
    return match and world.nodes[match[1]]


async def inject(fault, node, duration_s):
    world = node.world
    world.counts[fault.__name__.replace("_", " ")] += 1
    node.note(f"FAULT {fault.__name__} for {duration_s:.1f} s")
    if fault not in HARMLESS:
        is_local = fault in (*OF_MACHINES, *OF_LINKS)
        for affected in (node,) if is_local else world.nodes.values():
            affected.has_had_faults = True
    await fault(node, duration_s)
    node.note(f"END of {fault.__name__}")


def destroy(node):
    """Loses a machine for good, with all of its files."""
    node.world.counts["destroyed node"] += 1
    node.destroy()
    shutil.rmtree(node.state.parent)
