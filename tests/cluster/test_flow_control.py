"""A subscription with a callback answers flow control without polling."""

import asyncio
from types import SimpleNamespace as Fields

import pytest
from nats.js import JetStreamContext

from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.cluster.transport.nats_client import ReconnectingClient
from support.program import HANG_S

COUNT = 12


def test_reader_that_falls_behind_receives_everything(tmp_path):
    async def scenario(url):
        client, received = await connect(url, "a"), asyncio.Queue(1)
        js = client.jetstream(timeout=HANG_S)
        await js.add_stream(name="rows", subjects=["row"])
        subscription = await js.subscribe("row", cb=received.put, ordered_consumer=True)
        await client.flush()
        # If an upgrade of nats-py breaks this, `nats_client` no longer stops the polling task.
        assert subscription._sub._jsi._fctask.done()
        for _ in range(COUNT):
            await js.publish("row", bytes(300_000))
        for _ in range(COUNT):
            await received.get()
        await subscription.unsubscribe()
        await client.close()

    with LocalServer(tmp_path) as server:
        asyncio.run(asyncio.wait_for(scenario(server.url), HANG_S))


@pytest.mark.parametrize(
    "subscription",
    [Fields(), Fields(_sub=Fields(_cb=print, _jsi=Fields())), Fields(_sub=Fields(_jsi=None))],
)
def test_subscribing_does_not_depend_on_private_names(subscription, monkeypatch):
    async def subscribe_bind(_):
        return subscription

    monkeypatch.setattr(JetStreamContext, "subscribe_bind", subscribe_bind)
    context = ReconnectingClient("nats://localhost", None).jetstream()
    assert asyncio.run(context.subscribe_bind()) is subscription
