"""Replaces a lost machine, and tells whether a job is paused meanwhile."""

import shutil

from maxwell.node.replication.offline_guard import PAUSED_WARNING
from support.simulation.steps import funded_cluster


def is_paused(status):
    return PAUSED_WARNING in status.warnings


async def replace_machine(world, lost):
    """Starts a node with the name of a destroyed one, and an empty state directory."""
    shutil.rmtree(world.root / lost.name)
    world.nodes[f"former {lost.name}"] = lost
    (node,) = await funded_cluster(world, lost.name)
    return node
