"""The NATS client closes its socket when a mock server rejects its password."""

from __future__ import annotations

import asyncio

import pytest

from maxwell.cluster.transport.connection import connect
from maxwell.errors import NodeError
from support.program import HANG_S

INFO = b'INFO {"server_id":"x","version":"2.15.1","max_payload":1048576,"auth_required":true}\r\n'


def test_rejected_connection_is_closed() -> None:
    async def connect_with_bad_password() -> None:
        gone = asyncio.Event()

        async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(INFO)
            await reader.readuntil(b"PING\r\n")
            writer.write(b"-ERR 'Authorization Violation'\r\n")
            await reader.read()
            writer.close()
            gone.set()

        server = await asyncio.start_server(refuse, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        try:
            await connect(f"nats://a:b@127.0.0.1:{port}", "x")
        except NodeError as error:
            assert "failed to authenticate" in error.message  # noqa: PT017 - keeps the client alive
            await asyncio.wait_for(gone.wait(), HANG_S / 4)
        else:
            pytest.fail("the connection was accepted")
        server.close()

    asyncio.run(connect_with_bad_password())
