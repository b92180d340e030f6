"""Reward owners and the gossip key survive the loss of JetStream's data."""

import asyncio

import pytest
from nats.errors import Error as NatsError

from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.jetstream import STREAM, ClusterStore
from maxwell.cluster.transport.local_nats_server import LocalServer


def test_immutable_key_is_restored_after_a_rollback(tmp_path):
    async def scenario(url):
        client = await connect(url, "a")
        try:
            first, second = (ClusterStore(client, print, print) for _ in range(2))
            await first.open()
            await first.get_or_create("reward.x", b"a")
            first.last_revision = 1
            await client.jetstream().delete_stream(STREAM)
            await second.open()
            with pytest.raises(NatsError):
                await first._check_revision()
            return await second.get_or_create("reward.x", b"b")
        finally:
            await client.close()

    with LocalServer(tmp_path) as server:
        assert asyncio.run(scenario(server.url)) == b"a"
