"""Drawn clusters, and outages that last until a story ends them."""

import asyncio

from support.simulation.steps import PROPAGATION_S, drained, join

STOPS = ("stop", "crash", "crash_engine", "lose_power")
"""These end a node's jobs."""
SILENCES = ("partition", "pause")
"""These leave a node's jobs alive."""
OUTAGES = (*STOPS, *SILENCES)
NOTICE_S = 28
"""The time in which peers notice any outage, and act on it."""


async def draw_cluster(world, *sizes, **settings):
    """Starts a cluster of one of these sizes, and returns its nodes in a drawn order."""
    rng = world.plan
    supply = rng.choice(({}, {"budget": "100 kJ"}))
    nodes = await world.cluster(*"abcd"[: rng.choice(sizes)], **supply | settings)
    return rng.sample(nodes, len(nodes))


def only_on(*runners):
    """Returns a context in which only these nodes take jobs."""
    return drained(*(node for node in runners[0].world.survivors if node not in runners))


async def go_down(node, kinds=OUTAGES):
    """Begins an outage of a drawn kind, and returns the kind."""
    kind = node.world.plan.choice(kinds)
    node.note(f"FAULT {kind}")
    node.world.counts[kind.replace("_", " ")] += 1
    node.has_had_faults = True
    if kind == "partition":
        node.nats.partition(node.name)
    elif kind == "stop":
        await node.stop()
    else:
        getattr(node, kind)()
    await asyncio.sleep(PROPAGATION_S)
    return kind


async def await_down(node, observer):
    async def is_down():
        return (await observer.client.nodes())[node.name].state not in ("up", "draining")

    await node.world.until(is_down, timeout_s=NOTICE_S, interval_s=1)


async def come_back(node):
    node.nats.heal(node.name)
    node.clear_faults()
    await join(node)
    await asyncio.sleep(3)


async def soon(world, condition, timeout_s=NOTICE_S):
    await world.until(condition, timeout_s=timeout_s, interval_s=0.25)


async def ending(job, via=None, timeout_s=60):
    """Returns a job's outcome and exit code."""
    status = await asyncio.wait_for(job.home.world.wait(job, via), timeout_s)
    return status.outcome, status.exit_code


def expect(found, expected):
    assert found == expected, f"expected {expected}, but found {found}"
