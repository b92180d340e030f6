"""`maxwell cluster init` writes bundles with which `maxwell up` needs nothing else."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest
from nats.errors import Error as NatsError

from maxwell.cluster.core.actions import Enqueue
from maxwell.cluster.transport import jetstream, work_queue
from maxwell.cluster.transport.authority import Authority
from maxwell.cluster.transport.bundle import load_bundle
from maxwell.cluster.transport.bundle_server import BundleServer
from maxwell.cluster.transport.bundle_writer import place_machines, write_bundles
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.join_option_validation import check_name, is_join_url
from maxwell.cluster.transport.nats_warnings import NatsWarnings
from maxwell.errors import ConfigError, NodeError
from support.cluster.bundle_hosts import local_hosts
from support.cluster.nodes import Member
from support.cluster.polling import until
from support.program import assert_refused, await_true, children_of, is_running, kill, maxwell


def serve(stack: ExitStack, path: Path, state: Path) -> BundleServer:
    bundle = load_bundle(str(path))
    server = stack.enter_context(closing(BundleServer(bundle, bundle.server, state)))
    server.start()
    return server


async def join(path: Path, **options):
    bundle = load_bundle(str(path))
    return await connect(bundle.url, path.name, bundle=bundle, **options)


@pytest.mark.parametrize(("count", "servers"), [(1, 1), (2, 1), (3, 3), (5, 3), (20, 3)])
def test_bundles_are_private_and_distinct(tmp_path, count, servers):
    write_bundles(tmp_path / "c", [f"box-{n}.example" for n in range(count)])
    assert len({path.read_text() for path in tmp_path.glob("c/*/node.creds")}) == count
    assert len({path.read_text() for path in tmp_path.glob("c/*/env.key")}) == 1
    keys = [path.name for path in tmp_path.glob("c/*/*") if "PRIVATE KEY" in path.read_text()]
    assert keys == ["server.pem"] * servers
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("[!.]*")} == {0}


def test_running_again_keeps_machines_keys_and_edits(tmp_path):
    hosts = ["a.example", "a.example", "a.test", "192.0.2.1", "2001:db8::1", "[2001:db8::2]:99"]
    first = write_bundles(tmp_path, hosts)
    assert [(machine.name, machine.port) for machine in first.machines] == [
        ("a", 4222), ("a-2", 4224), ("a-3", 4222), ("192-0-2-1", 4222), ("2001-db8-1", 4222),
        ("2001-db8-2", 99),
    ]  # fmt: skip
    for name in ("nats.conf", "env.key"):
        (tmp_path / "a" / name).write_text("edited")
    assert write_bundles(tmp_path, hosts) == first
    assert write_bundles(tmp_path, ["b.example"]).machines[:-1] == first.machines
    assert {(tmp_path / name).read_text() for name in ("a/nats.conf", "b/env.key")} == {"edited"}
    (tmp_path / "authority.json").unlink()
    with pytest.raises(ConfigError, match="is not empty"):
        write_bundles(tmp_path, hosts)


@pytest.mark.parametrize(
    "hosts", ["../a", "a:65535", "::", "1.2.3", "me@a", "a=b a=c", "a:5 a:6", "localhost a"]
)
def test_invalid_hosts_write_nothing(tmp_path, hosts):
    with pytest.raises(ConfigError):
        write_bundles(tmp_path / "c", hosts.split())
    assert not list(tmp_path.iterdir())


def test_any_accepted_host_is_usable():
    rng, parts = Random(0), [*"aZ10.:=[]-_é \n", "::", "192.0.2.1", "x" * 62]
    for _ in range(2_000):
        try:
            (machine,) = place_machines([], ["".join(rng.choices(parts, k=rng.randint(0, 6)))])
        except ConfigError:
            continue
        check_name(machine.name, "name")
        assert is_join_url(f"tls://{machine.address()}")
        assert Authority(b"").server_pem(machine)


def test_exposed_or_incomplete_bundle_is_refused(tmp_path):
    write_bundles(tmp_path, ["a.example"])
    (tmp_path / "a").chmod(0o755)
    (tmp_path / "a/env.key").chmod(0o644)
    with pytest.raises(ConfigError, match="every user can read"):
        load_bundle(str(tmp_path / "a"))
    (tmp_path / "a/nats.conf").unlink()
    with pytest.raises(ConfigError, match="invalid bundle"):
        load_bundle(str(tmp_path / "a"))


def test_running_server_admits_a_later_machine_with_its_own_permissions(tmp_path):
    async def check() -> None:
        denied: list[str] = []
        client = await join(tmp_path / "c/b", on_denied=denied.append)
        three = load_bundle(str(tmp_path / "c/b"))
        three.manifest.servers.extend(three.manifest.servers * 2)
        strict = await connect(three.url, "b", bundle=three)
        with pytest.raises(NatsError, match="replicas"):  # It does not settle for one replica.
            await jetstream.ClusterStore(strict, print, print).open()
        await strict.close()
        await jetstream.ClusterStore(client, print, print).open()
        assert await work_queue.WorkQueue(client).open()
        await client.subscribe("maxwell.to.b")
        await client.subscribe("maxwell.to.a")
        await until(lambda: denied)
        assert "maxwell.to.a" in denied[0]
        await client.close()
        (tmp_path / "c/b/node.creds").write_text(Authority(b"other").credentials("b"))
        with pytest.raises(NodeError, match="failed to authenticate"):
            await join(tmp_path / "c/b")

    first, later = local_hosts("a", "b")
    write_bundles(tmp_path / "c", [first])
    with ExitStack() as stack:
        serve(stack, tmp_path / "c/a", tmp_path / 'an "odd" $state é')
        with pytest.raises(NodeError, match="address already in use"):
            serve(stack, tmp_path / "c/a", tmp_path / "second")
        write_bundles(tmp_path / "c", [later])
        asyncio.run(check())


def test_check_of_replicas_waits_for_a_consumer_without_a_raft_group(tmp_path):
    """A single server describes a consumer as three do while they are still creating it."""

    async def check() -> None:
        client = await join(tmp_path / "one/a")
        store = jetstream.ClusterStore(client, print, print)
        await store.open()
        assert await work_queue.WorkQueue(client).open()
        warnings = NatsWarnings("", print, load_bundle(str(tmp_path / "three/a")))
        with pytest.raises(NatsError):
            await warnings.check(store, client)
        await client.close()

    write_bundles(tmp_path / "one", local_hosts("a"))
    write_bundles(tmp_path / "three", local_hosts("a", "b", "c"))
    with ExitStack() as stack:
        serve(stack, tmp_path / "one/a", tmp_path / "a")
        asyncio.run(check())


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_node_supervises_its_server_and_keeps_its_secrets(tmp_path):
    run, path = partial(maxwell, cwd=tmp_path), "maxwell-cluster/a"
    assert "only NATS server" in run("cluster", "init", *local_hosts("a")).err
    assert f"--join {tmp_path / path}" in run("up", "--join", path, "--print-unit").out.decode()
    assert_refused(run("up", "--join", path, "--name", "b"), 2, "the bundle is for a")
    node = Member(tmp_path / "a", str(tmp_path / path))
    node.start()
    try:
        node.await_joined()
        (first,) = children_of(node.process.pid, b"nats-server")
        kill(first)
        await_true("it is back", lambda: "reconnected" in (tmp_path / "a.log").read_text())
        (second,) = children_of(node.process.pid, b"nats-server")
        node.kill()
        await_true("the server has ended", lambda: not is_running(second))
        node.start()
        node.await_joined()
        (tmp_path / "work").mkdir()
        job = run("submit", "--node=a", "--carry", "--workdir=work", "--wait", "--", "env")
        assert b"MAXWELL_FENCE=1" in job.out, job.err
        assert b"maxwell-cluster" not in job.out
    finally:
        assert node.stop(signal.SIGINT) == 0
    assert "eof_received" not in (tmp_path / "a.log").read_text()


async def eventually(call):
    while True:
        with suppress(TimeoutError, NatsError):
            if result := await call():
                return result
        await asyncio.sleep(0.2)


@pytest.mark.slow
def test_server_stores_again_after_a_full_disk(tmp_path):
    async def check() -> None:
        client = await join(tmp_path / "c/a")
        await jetstream.ClusterStore(client, print, print).open()
        write = partial(client.jetstream(timeout=2).publish, "$KV.maxwell.x", bytes(100_000))
        with suppress(OSError):
            (disk / "filler").write_bytes(bytes(8 << 20))
        with pytest.raises((TimeoutError, NatsError)):
            await write()
        (disk / "filler").unlink()
        await eventually(write)
        await client.close()

    (disk := tmp_path / "disk").mkdir()
    if subprocess.call(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", disk]):
        pytest.skip("cannot mount a small file system")
    with ExitStack() as stack:
        stack.callback(subprocess.check_call, ["umount", disk])
        write_bundles(tmp_path / "c", local_hosts("a"))
        serve(stack, tmp_path / "c/a", disk)
        asyncio.run(check())


@pytest.mark.slow
@pytest.mark.parametrize("moves", [False, True], ids=["same-address", "new-address"])
def test_cluster_survives_the_replacement_of_each_server_in_turn(tmp_path, moves):
    directory = tmp_path / "bundles"
    write_bundles(directory, local_hosts(*"abcd", host="localhost"))

    async def check(stack: ExitStack) -> None:
        servers = {name: serve(stack, directory / name, tmp_path / name) for name in "cb"}
        client, taken = await join(directory / "d"), set()
        js, queue = client.jetstream(timeout=1), work_queue.WorkQueue(client)
        store = jetstream.ClusterStore(client, print, print)
        warnings = NatsWarnings("", print, load_bundle(str(directory / "d")))

        async def warns_about(*names: str) -> bool:
            await warnings.check(store, client)
            return [text.split()[4] for text in warnings.current] == [*names]

        async def take(job: Enqueue, _deliveries: int) -> bool:
            taken.add(job.name)
            return True

        async def passes_queue(name: str) -> bool:
            await queue.publish(Enqueue(name, ord(name)))
            await queue.pull(take, waits=False)
            return name in taken

        with pytest.raises((TimeoutError, NatsError)):
            await store.open()
        servers["a"] = serve(stack, directory / "a", tmp_path / "a")
        await eventually(lambda: jetstream.create_stream(js, jetstream._stream()))
        await eventually(queue.open)
        await store.get_or_create("first", b"kept")
        for name in "abca":
            await eventually(warns_about)
            servers[name]._process.kill()
            servers[name].close()
            shutil.rmtree(tmp_path / name)
            assert await store.get_or_create(f"after.{name}", b"new") == b"new"
            assert await store.get_or_create("first", b"lost") == b"kept"
            taken.clear()
            await eventually(partial(passes_queue, name))
            await eventually(partial(warns_about, name))
            if moves:
                write_bundles(directory, local_hosts(name, host=f"127.0.0.{ord(name)}"))
            servers[name] = serve(stack, directory / name, tmp_path / name)
        await client.close()

    with ExitStack() as stack:
        asyncio.run(check(stack))
