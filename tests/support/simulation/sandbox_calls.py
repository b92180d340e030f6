"""Starts model calls of a job and its sandboxes that overlap."""

import asyncio

from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.steps import funded_cluster

TERMS = {"kind": "command", "spend_max": "1 USD"}


async def start_overlapping_calls(world):
    """Starts a task whose call spans the first of its sandbox's two. Both have the number 1."""
    (node,) = await funded_cluster(world, "a", is_member=False)
    task = Script((Sleep(3), Call(duration_s=8), Sleep(20)))
    await world.submit(node, "eval", task, count=2, parallel=1, **TERMS)
    await world.submit(node, "box", Script((Sleep(5), Call(), Sleep(14), Call())), **TERMS)
    await asyncio.sleep(2)
    processes = node.daemon.engine.processes.by_name
    processes["box"].owner = processes["eval-1"]
    return node, processes["box"]
