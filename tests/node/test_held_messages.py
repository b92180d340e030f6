"""Messages that wait for a commit, as on a full disk, do not keep the node from answering."""

import asyncio

from maxwell.node.rpc import channel, messages
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE


async def fill_disk(world):
    (node,) = await world.cluster("a", is_member=False)
    job = await world.submit(node, "job", IDLE)
    await world.running(job)
    node.disk.is_full = True
    await world.until(lambda: node.daemon.services.storage.error)
    return node, job


@simulated
async def test_requests_are_answered_however_much_is_held(world, monkeypatch):
    monkeypatch.setattr(channel, "CONGESTED_BYTES", 0)
    node, job = await fill_disk(world)
    node.api.channel.put(messages.Ready())
    assert not node.api.channel.is_congested, "the API process would count as stalled"
    assert (await world.status(job)).name == "job"


@simulated
async def test_samples_do_not_pile_up(world):
    node, _ = await fill_disk(world)
    node.daemon.services.sampler.has_subscribers = True
    held = bytes(node.api.channel._held)
    await asyncio.sleep(5)
    assert node.api.channel._held == held
