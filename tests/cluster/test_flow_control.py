"""A subscription with a callback answers flow control without polling."""

import asyncio

from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from support.program import HANG_S

COUNT = 12


def test_reader_that_falls_behind_receives_everything(tmp_path):
    async def scenario(url):
        client, received = await connect(url, "a"), asyncio.Queue(1)
        js = client.jetstream(timeout=HANG_S)
        await js.add_stream(name="rows", subjects=["row"])
        subscription = await js.subscribe("row", cb=received.put, ordered_consumer=True)
        await client.flush()
        assert subscription._sub._jsi._fctask.done()
        for _ in range(COUNT):
            await js.publish("row", bytes(300_000))
        for _ in range(COUNT):
            await received.get()
        await subscription.unsubscribe()
        await client.close()

    with LocalServer(tmp_path) as server:
        asyncio.run(asyncio.wait_for(scenario(server.url), HANG_S))
