"""A node that meets a peer of release 0.1 says what to do, and shares no work with it."""

import asyncio
from contextlib import asynccontextmanager

from maxwell.cluster.core.row_versions import decode_node
from maxwell.cluster.core.state_schema import HEARTBEAT_MS
from maxwell.cluster.node_api_models import membership
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from simulation.scenario import simulated
from simulation.steps import SHORT, await_holder, funded_cluster, refused

HEARTBEAT = b'{"name":"b","id":"1","epoch":1,"schema_max":3,"cells":8,"version":"0.1.0"}'
ADVICE = "Maxwell 0.1, which runs on b; stop"


@asynccontextmanager
async def old_peer(world):
    """Publishes the heartbeats of node b, which crashes at the end."""
    client = await world.nats.connect("nats://simulated", "b")

    async def beat():
        while True:
            await client.jetstream().publish(f"{SUBJECTS}node.b", HEARTBEAT)
            await asyncio.sleep(HEARTBEAT_MS / 1_000)

    task = asyncio.create_task(beat())
    try:
        await asyncio.sleep(1)
        yield
    finally:
        task.cancel()
        await client.close()


def states(world):
    rows = map(decode_node, world.nats.last(STREAM, f"{SUBJECTS}node.*").values())
    return {row.name: row.state for row in rows}


@simulated
async def test_node_joins_only_after_the_old_peer_has_stopped(world):
    (a,) = await funded_cluster(world, "a")
    async with old_peer(world):
        await (c := world.add_node("c")).start()
        await asyncio.sleep(40)
        assert ADVICE in (await c.client.ask(membership())).reason
        with refused("MX2030", ADVICE):
            await world.submit(c, "j", SHORT)
        assert states(world) == {"a": "up", "b": "up"}
    await a.stop()
    await world.until(lambda: states(world) == {"a": "left", "b": "fenced", "c": "up"})


@simulated
async def test_members_work_around_an_old_peer_that_joins_later(world):
    a, c = await funded_cluster(world, "ac")
    async with old_peer(world):
        assert ADVICE in (await a.client.ask(membership())).warnings[-1]
        batch = await world.submit(a, "j", SHORT, count=4, parallel=4)
        assert (await world.wait(batch)).batch.succeeded == 4
        a.crash()
        await await_holder(c)
        assert states(world)["b"] == "up"
