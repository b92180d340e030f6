"""A reply waits until a peer has the records of its objects, but not for the slowest peer."""

from contextlib import closing

import msgspec
import pytest

from maxwell.client import requests
from maxwell.gateway.shared.object_owners import FOREVER, SHARE_PATH, OwnerFile, Record
from maxwell.records.api.state_dir import OWNERS_FILE
from support.simulation.scenario import simulated
from support.simulation.steps import funded_cluster

RECORDS = [Record(1, 2, FOREVER)]


def has_records(node):
    with closing(OwnerFile(node.state / OWNERS_FILE)) as file:
        return file.find([1]) == RECORDS


async def share(node):
    """Does what a gateway worker does before it relays a new ID."""
    request = requests.ApiRequest("POST", SHARE_PATH, bytes, body=msgspec.msgpack.encode(RECORDS))
    assert (await node.client.exchange(request, "", 5)).status == 204


@pytest.mark.parametrize(("stalled", "healthy"), ["bc", "cb"])
@simulated
async def test_one_stalled_peer_does_not_hold_up_a_reply(world, stalled, healthy):
    a, *_ = await funded_cluster(world, "abc")
    world.nodes[stalled].pause()
    start_s = world.loop.time()
    await share(a)
    assert world.loop.time() - start_s < 0.5
    assert has_records(world.nodes[healthy])
    world.nodes[stalled].resume()
    await world.until(lambda: has_records(world.nodes[stalled]))
