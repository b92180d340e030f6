"""The manual's NATS configuration grants nodes only the access they need, over TLS."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from nats.errors import Error as NatsError

from maxwell.cluster.core.actions import Enqueue, WriteNode
from maxwell.cluster.core.state_schema import NodeRow
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.jetstream import STREAM, ClusterStore, _stream
from maxwell.cluster.transport.local_nats_server import LocalServer, _free_port, verify_checksum
from maxwell.cluster.transport.nats_warnings import NatsWarnings
from maxwell.cluster.transport.relay import Relay
from maxwell.cluster.transport.work_queue import STREAM as QUEUE_STREAM
from maxwell.cluster.transport.work_queue import WorkQueue
from maxwell.daemon.http.certificate import self_signed_certificate
from maxwell.daemon.http.responses import json_response
from maxwell.errors import ConfigError, NodeError
from support.guests import REPOSITORY
from support.program import HANG_S

PAGE = REPOSITORY / "docs/guides/cluster.md"


def documented_config() -> str:
    """Returns the manual's NATS configuration, without the server setup lines."""
    return documented_from("NODE_PUBLISH:")


def documented_from(start: str) -> str:
    found = re.search(rf"```text\nserver_name.*?\n({start}.*?)```", PAGE.read_text(), re.DOTALL)
    assert found is not None
    return found[1].replace("…", "secret")


def write_certificate(directory: Path) -> None:
    """Writes a certificate that, unlike a node's, also authenticates a server to its peers."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name, day = x509.Name.from_rfc4514_string("CN=nats"), timedelta(days=1)
    names = x509.SubjectAlternativeName([x509.IPAddress(IPv4Address("127.0.0.1"))])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    certificate = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    for file in ("server.pem", "ca.pem"):
        (directory / file).write_bytes(certificate.public_bytes(Encoding.PEM))
    (directory / "server.key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )


def documented_servers(directory: Path) -> list[LocalServer]:
    """Returns the manual's three servers, with local addresses and files."""
    ports, text = [_free_port() for _ in range(3)], documented_from("tls ")
    text = text.replace("/etc/nats", str(directory))
    write_certificate(directory)
    for number, port in enumerate(ports, 1):
        text = text.replace(f"box-{number}.example:6222", f"127.0.0.1:{port}")
    return [
        LocalServer(
            directory / f"box-{number}",
            name=f"box-{number}",
            settings=text.replace("0.0.0.0:6222", f"127.0.0.1:{port}"),
        )
        for number, port in enumerate(ports, 1)
    ]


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


@pytest.mark.slow
def test_documented_servers_survive_the_loss_of_each_in_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "server.pem"))
    servers = documented_servers(tmp_path)

    async def eventually(call):
        while True:
            with suppress(TimeoutError, NatsError):
                if result := await call():
                    return result
            await asyncio.sleep(0.2)

    async def check(url: str) -> None:
        client = await connect(url, "box-1")
        js, queue = client.jetstream(timeout=1), WorkQueue(client)
        store, warnings = ClusterStore(client, print, print), NatsWarnings(url, print)

        async def is_replicated() -> bool:
            groups = [(await js.stream_info(name)).cluster for name in (STREAM, QUEUE_STREAM)]
            return all(sum(peer.current for peer in group.replicas or ()) == 2 for group in groups)

        async def take(job: Enqueue, _deliveries: int) -> bool:
            taken.add(job.name)
            return True

        async def passes_queue(name: str, revision: int) -> bool:
            await queue.publish(Enqueue(name, revision))
            await queue.pull(take, waits=False)
            return name in taken

        taken: set[str] = set()
        await eventually(lambda: js.add_stream(_stream(), num_replicas=3))
        await eventually(queue.open)
        await warnings.check(store, client)
        assert warnings.current == []
        for number, server in enumerate(servers, 1):
            await eventually(is_replicated)
            assert await store.get_or_create(f"before.{number}", b"kept") == b"kept"
            server.kill()
            shutil.rmtree(tmp_path / f"box-{number}")
            assert await store.get_or_create(f"after.{number}", b"new") == b"new"
            assert await store.get_or_create("before.1", b"lost") == b"kept"
            await eventually(partial(passes_queue, f"job{number}", number))
            await asyncio.to_thread(server.start)
        await client.close()

    with ExitStack() as stack:
        urls = [stack.enter_context(server).url for server in servers]
        url = ",".join(urls).replace("nats://", "tls://box-1:secret@")
        asyncio.run(asyncio.wait_for(check(url), 3 * HANG_S))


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
