"""The clients give up on a node that stops responding without closing its connections."""

import asyncio
import socket

import pytest

from maxwell.client import exec_protocol
from maxwell.client.aio import AsyncNode
from maxwell.client.sync import SyncNode
from maxwell.errors import NodeError
from maxwell.records.api.node_address import Address

STARTED = b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nb\r\n{"id":"a"}\n\r\n'


def against_silent_node(response, check):
    """Runs `check` with clients of a server that sends `response` and nothing more."""
    writers = []

    async def respond(reader, writer):
        writers.append(writer)
        if b"/exec/" not in await reader.readline():
            writer.write(response)

    async def run():
        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            address = Address(host="127.0.0.1", port=server.sockets[0].getsockname()[1])
            try:
                async with AsyncNode(address) as node:
                    await check(SyncNode(address), node)
            finally:
                for writer in writers:
                    writer.close()

    asyncio.run(run())


@pytest.mark.parametrize("response", [b"", STARTED], ids=["before", "after"])
def test_exec_times_out(response, monkeypatch):
    monkeypatch.setattr(exec_protocol, "SILENCE_MAX_S", 0.1)

    async def check(sync_node, node):
        with pytest.raises(NodeError):
            await asyncio.to_thread(sync_node.process("box").exec, "cat")
        with pytest.raises(NodeError):
            await node.process("box").exec("cat", input="unread")

    against_silent_node(response, check)


def test_streams_without_heartbeats_use_tcp_keepalive():
    def check_sync(node):
        with (
            node.opened("GET", "/") as response,
            socket.fromfd(response.fileno(), socket.AF_INET, socket.SOCK_STREAM) as connection,
        ):
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

    async def check(sync_node, node):
        await asyncio.to_thread(check_sync, sync_node)
        async with node.opened("GET", "/") as response:
            connection = response.connection.transport.get_extra_info("socket")
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

    against_silent_node(STARTED, check)
