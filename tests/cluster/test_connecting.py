"""The NATS client gives up connections that are rejected, half established or stalled."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from maxwell.cluster.transport.authority import Authority
from maxwell.cluster.transport.bundle import Machine
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import NodeError
from support.cluster.polling import until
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


@pytest.mark.parametrize(
    "answers",
    [
        # A server pings two seconds after CONNECT, even if it has not answered the client yet.
        (b"PING\r\n", b"PONG\r\nPONG\r\n"),
        (b"PONG\r\n", b"PONG\r\n-ERR 'Stale Connection'\r\n"),
    ],
    ids=["server-pings-first", "server-closes-at-once"],
)
def test_handshake_that_leaves_the_client_unusable_fails(answers: tuple[bytes, ...]) -> None:
    async def check() -> None:
        gone = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(INFO)
            for answer in answers:
                await reader.readuntil(b"PING\r\n")
                writer.write(answer)
            await reader.read()
            writer.close()
            gone.set()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(NodeError, match="failed to connect"):
                await connect(f"nats://127.0.0.1:{port}", "x")
            await gone.wait()

    asyncio.run(check())


@pytest.mark.slow
def test_client_leaves_a_stalled_server_without_a_tls_shutdown(tmp_path: Path, monkeypatch) -> None:
    ca, pem, authority = tmp_path / "ca.pem", tmp_path / "server.pem", Authority(b"secret")
    ca.write_text(authority.ca_pem())
    pem.write_text(authority.server_pem(Machine("a", "127.0.0.1", 0)))
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    # The default of 30 s outlasts a lease. This turns such a wait into a hang.
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 10 * HANG_S)

    async def check(*servers: LocalServer) -> None:
        by_url = {server.url.replace("nats:", "tls:"): server for server in servers}
        client = await connect(",".join(by_url), "a")
        stalled = by_url[client.connected_url.geturl()]
        stalled.signal(signal.SIGSTOP)
        await until(lambda: client.stats["reconnects"] and client.is_connected)
        stalled.kill()
        await client.close()

    settings = f'tls {{cert_file: "{pem}", key_file: "{pem}"}}'
    with (
        LocalServer(tmp_path / "first", settings=settings) as first,
        LocalServer(tmp_path / "second", settings=settings) as second,
    ):
        asyncio.run(check(first, second))
