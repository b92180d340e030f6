"""The manual's NATS configuration grants nodes only the access they need, over TLS."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from maxwell.cluster.core.actions import WriteNode
from maxwell.cluster.core.state_schema import NodeRow
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.jetstream import STREAM, ClusterStore
from maxwell.cluster.transport.local_nats_server import LocalServer, verify_checksum
from maxwell.cluster.transport.relay import Relay
from maxwell.errors import ConfigError, NodeError
from maxwell.node.http.certificate import self_signed_certificate
from maxwell.node.http.responses import json_response
from support.cluster.documented_nats import documented_config


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    certificate = self_signed_certificate(tmp_path, ["127.0.0.1", "localhost"])
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate.path))
    tls = f'tls {{ cert_file: "{certificate.path}", key_file: "{certificate.key}" }}\n'
    with LocalServer(tmp_path / "nats", settings=tls + documented_config()) as server:
        yield server.url.removeprefix("nats://")


def test_node_permissions_are_restricted(address: str) -> None:
    asyncio.run(check_permissions(address))


async def check_permissions(address: str) -> None:
    one = await connect(f"tls://box-1:secret@{address}", "box-1")
    two = await connect(f"tls://box-2:secret@{address}", "box-2")
    received: asyncio.Queue[str] = asyncio.Queue()
    store = ClusterStore(two, lambda row, _: received.put_nowait(row.name), lambda *_: None)
    await store.open()
    watch_task = asyncio.create_task(store.listen())
    writer = ClusterStore(one, lambda *_: None, lambda *_: None)
    junk = "$KV.maxwell.node.junk"
    await one.jetstream(timeout=5).publish(junk, b'{"name": 7}')  # An invalid row is ignored.
    row = NodeRow(name="box-1", id="x", epoch=1)
    assert await writer.write(WriteNode(row, 0)) == 2
    assert await writer.write(WriteNode(row, 0)) is None  # Revision conflict.
    assert await received.get() == "box-1"

    async def app(scope, receive, send) -> None:
        await json_response({"path": scope["path"]})(scope, receive, send)

    await Relay(two).serve("box-2", app)
    await store.open()  # A round trip, after which the server has the subscription.
    assert (await Relay(one).request("box-2", "GET", "/v1/node")).body == b'{"path":"/v1/node"}'
    head, chunks = await Relay(one).stream("box-2", "/v1/node")
    assert (head.status, b"".join([chunk async for chunk in chunks])) == (200, head.body)

    # Operations that box-1 must be denied.
    spied: list[bytes] = []

    async def spy(message) -> None:
        spied.append(message.data)

    for subject in ("maxwell.to.box-2", "_INBOX.box-2.>", "$KV.maxwell.>", ">"):
        await one.subscribe(subject, cb=spy)
    await Relay(one).request("box-2", "GET", "/v1/node")
    with pytest.raises(Exception, match=r"timeout|no responders"):
        await one.request(f"$JS.API.STREAM.DELETE.{STREAM}", b"", timeout=0.5)
    with pytest.raises(Exception, match=r"timeout|no responders"):
        await one.request(f"$JS.API.STREAM.PURGE.{STREAM}", b"", timeout=0.5)
    assert spied == []
    store.close()
    watch_task.cancel()
    for client in (one, two):
        await client.close()


def test_invalid_credentials_are_rejected(address: str) -> None:
    for url in (f"tls://box-1:wrong@{address}", f"tls://{address}"):
        with pytest.raises(NodeError, match="failed to authenticate") as raised:
            asyncio.run(asyncio.wait_for(connect(url, "box-1"), 60))
        assert "wrong" not in str(raised.value)


def test_modified_server_binary_is_rejected(tmp_path: Path) -> None:
    program = tmp_path / "nats-server"
    program.write_bytes(b"\x7fELF something else")
    with pytest.raises(ConfigError, match="checksum mismatch for the NATS server") as raised:
        verify_checksum(program)
    assert raised.value.code == "MX2033"
