"""A node follows a real NATS server's payload limit, and warns about settings that lose writes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest
from nats.js.api import DiscardPolicy, PersistMode, RetentionPolicy, StorageType
from nats.js.errors import APIError
from starlette.requests import Request
from starlette.responses import Response

from maxwell.cluster.transport import jetstream
from maxwell.cluster.transport.authority import Authority
from maxwell.cluster.transport.bundle import Machine
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.cluster.transport.nats_warnings import NatsWarnings
from maxwell.cluster.transport.relay import Relay
from maxwell.cluster.transport.work_queue import WorkQueue
from maxwell.errors import NodeError
from support.cluster.polling import until

pytestmark = pytest.mark.slow

ACCOUNT = """accounts {{ A {{ users: [{{user: u, password: p}}], limits {{ max_payload: {} }} }} }}
no_auth_user: u"""


async def echo(scope, receive, send) -> None:
    await Response(await Request(scope, receive).body())(scope, receive, send)


@pytest.mark.parametrize("settings", ["max_payload: {}", ACCOUNT], ids=["server", "account"])
def test_server_with_too_small_a_limit_is_refused(tmp_path: Path, settings: str) -> None:
    with (
        LocalServer(tmp_path, settings=settings.format(4096)) as server,
        pytest.raises(NodeError, match="`max_payload` of 4,096 bytes is too small"),
    ):
        asyncio.run(connect(server.url, "a"))


def test_relay_follows_the_limit_of_each_new_connection(tmp_path: Path) -> None:
    async def check(server: LocalServer) -> None:
        log: list[str] = []
        client, body = await connect(server.url, "a", log=log.append), Random(0).randbytes(900_000)
        relay = Relay(client)
        await relay.serve("a", echo)
        for limit, expected in (("4KB", "`max_payload` of 4,096"), ("64KB", "reconnected")):
            server.kill()
            server._settings = f"max_payload: {limit}"
            await asyncio.to_thread(server.start)
            await until(lambda expected=expected: expected in str(log))
        assert (await relay.request("a", "POST", "/", body)).body == body
        assert client.stats["reconnects"] == 1
        await client.publish("x", bytes(64 << 10), headers={"counted": "only by the server"})
        await until(lambda: "maximum payload violation" in str(log).lower())
        await client.close()

    with LocalServer(tmp_path) as server:
        asyncio.run(check(server))


async def check_twice(url: str, shown_url: str, **settings) -> tuple[list[str], list[str]]:
    """Returns the log and the current warnings for a stream with these settings."""
    client, log = await connect(url, "a"), []
    js, warnings = client.jetstream(timeout=5), NatsWarnings(shown_url, log.append)
    await js.add_stream(jetstream._stream(), **settings)
    for _ in range(2):
        await warnings.check(jetstream.ClusterStore(client, print, print), client)
    await js.delete_stream(jetstream.STREAM)
    await client.close()
    return log, warnings.current


def test_each_setting_that_can_lose_writes_is_reported_once(tmp_path: Path) -> None:
    with LocalServer(tmp_path) as server:
        for text, settings in {
            "memory storage": {"storage": StorageType.MEMORY},
            "persist_mode": {"persist_mode": PersistMode.ASYNC},
            "retention": {"retention": RetentionPolicy.INTEREST},
            "max_age": {"max_age": 3_600},
            "discard: old": {"max_msgs": 100, "discard": DiscardPolicy.OLD},
        }.items():
            log, current = asyncio.run(check_twice(server.url, server.url, **settings))
            assert log == current
            assert [text in line for line in log] == [True]


def test_only_a_remote_server_causes_advice_about_its_own_settings(tmp_path: Path) -> None:
    with LocalServer(tmp_path) as server:
        assert asyncio.run(check_twice(server.url, server.url)) == ([], [])
        (sync, single), current = asyncio.run(check_twice(server.url, "tls://nats.example"))
    assert ("`sync_interval`" in sync, "single server" in single, current) == (True, True, [])


LIMITED = """accounts {{ A {{ users: [{{user: u, password: p}}], jetstream {{ {} }} }} }}
no_auth_user: u"""


@pytest.mark.parametrize(
    "options",
    [
        {"store": "limits { max_ack_pending: 100 }"},
        {"settings": LIMITED.format("max_ack_pending: 100")},
        {"settings": LIMITED.format("max_bytes_required: true")},
    ],
)
def test_streams_fit_the_limits_of_jetstream(tmp_path: Path, options: dict[str, str]) -> None:
    async def check(url: str) -> None:
        client = await connect(url, "a")
        await jetstream.ClusterStore(client, print, print).open()
        assert await WorkQueue(client).open()
        await client.close()

    with LocalServer(tmp_path, **options) as server:
        asyncio.run(check(server.url))


def test_refused_stream_is_reported_with_the_reason_of_the_server(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        client, warnings = await connect(url, "a"), NatsWarnings(url, print)
        with pytest.raises(APIError) as raised:
            await jetstream.ClusterStore(client, print, print).open()
        warnings.on_open_error(raised.value, 4)
        assert "insufficient storage" in warnings.outage
        await client.close()

    settings = LIMITED.format("max_bytes_required: true, max_file: 1MB")
    with LocalServer(tmp_path, settings=settings) as server:
        asyncio.run(check(server.url))


def test_new_authority_is_read_on_reconnecting(tmp_path: Path, monkeypatch) -> None:
    ca, pem = tmp_path / "ca.pem", tmp_path / "server.pem"
    old, new, machine = Authority(b"old"), Authority(b"new"), Machine("a", "127.0.0.1", 0)
    ca.write_text(old.ca_pem())
    pem.write_text(old.server_pem(machine))
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))

    async def check(server: LocalServer) -> None:
        warnings = NatsWarnings(url := server.url.replace("nats:", "tls:"), print)
        client = await connect(url, "a", log=warnings.on_connection_event)
        server.kill()
        pem.write_text(new.server_pem(machine))
        await asyncio.to_thread(server.start)
        await until(lambda: "CERTIFICATE_VERIFY_FAILED" in warnings.outage)
        ca.write_text(new.ca_pem())
        await until(lambda: client.is_connected and not warnings.outage)
        await client.close()

    with LocalServer(tmp_path, settings=f'tls {{cert_file: "{pem}", key_file: "{pem}"}}') as server:
        asyncio.run(check(server))
