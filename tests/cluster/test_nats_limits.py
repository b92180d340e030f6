"""The transport handles the limits and failure modes of a real NATS server."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace
from nats.errors import Error as NatsError
from starlette.responses import Response

from maxwell.cluster.core.actions import WriteJob, WriteNode
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import SCHEMA_VERSION, JobRow, NodeRow
from maxwell.cluster.transport import jetstream
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS, ClusterStore
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.cluster.transport.relay import Relay
from maxwell.errors import ConfigError
from support.cluster.nats_servers import local_servers
from support.cluster.nodes import cluster
from support.cluster.polling import until
from support.cluster.replicated_cluster import ReplicatedCluster
from support.program import HANG_S

JOB = JobRow(name="j", id="one", home="a", work="{}", state="ended")


@asynccontextmanager
async def open_store(url: str) -> AsyncGenerator[tuple[ClusterStore, Reconciler, Any]]:
    client, cache = await connect(url, "a"), Reconciler("a", "id", rng=Random(1))
    store = ClusterStore(
        client,
        lambda _row, _revision: None,
        lambda name, row, revision: cache.on_job_update(name, row, revision, 0),
        on_expired=cache.forget_job,
    )
    task = asyncio.create_task(store.listen())
    try:
        await until(lambda: store.is_synced)
        yield store, cache, client.jetstream(timeout=5)
    finally:
        store.close()
        task.cancel()
        await asyncio.wait([task])
        await client.close()


async def submit(store: ClusterStore, cache: Reconciler) -> int | None:
    action = cache.submit(JOB, "")
    assert action is not None
    return await store.write(action)


def test_row_with_a_newer_schema_is_not_overwritten(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        async with open_store(url) as (store, cache, js):
            assert await submit(store, cache) == 1
            data = json.dumps(
                {"schema": SCHEMA_VERSION + 1, "name": "j", "id": "2", "home": "b", "work": ""}
            ).encode()
            await js.publish(f"{SUBJECTS}job.j", data)
            await until(lambda: store.last_revision == 2)
            assert await submit(store, cache) is None
            await store.delete_job("j", cache.revision_of("j"))
            assert (await js.get_last_msg(STREAM, f"{SUBJECTS}job.j")).data == data

    with LocalServer(tmp_path) as server:
        asyncio.run(check(server.url))


@pytest.mark.slow
def test_client_reconnects_after_an_authorization_error(tmp_path: Path) -> None:
    def change_password(old: str, new: str) -> None:
        path = tmp_path / "nats.conf"
        path.write_text(path.read_text().replace(old, new))
        server.signal(signal.SIGHUP)

    async def check(url: str) -> None:
        log: list[str] = []
        client = await connect(url.replace("//", "//u:first-secret@"), "a", log=log.append)
        relay = Relay(client)
        await relay.serve("a", Response(b"ok"))
        change_password("first-secret", "second-secret")
        await until(lambda: "Authorization" in str(log))
        change_password("second-secret", "first-secret")
        await until(lambda: log[-1].startswith("reconnected"))
        assert (await relay.request("a", "GET", "/")).body == b"ok"
        assert "secret" not in str(log)
        await client.close()

    settings = 'authorization { user: u, password: "first-secret" }'
    with LocalServer(tmp_path, settings=settings) as server:
        asyncio.run(check(server.url))


def test_relay_delivers_responses_above_the_message_limit(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        client = await connect(url, "a")
        relay = Relay(client)
        for size in (0, 256 << 10, 512 << 10, (512 << 10) + 1, 5 << 20):
            body = Random(size).randbytes(size)
            await relay.serve(f"n{size}", Response(body))
            assert (await relay.request(f"n{size}", "GET", "/")).body == body
        await client.close()

    with LocalServer(tmp_path) as server:
        asyncio.run(check(server.url))


@pytest.mark.slow
def test_job_size_limit_counts_encoded_bytes(tmp_path: Path) -> None:
    (directory := tmp_path / "job").mkdir()
    with cluster(tmp_path, "a") as (a,):
        for argument in ("漢" * 40_000, '"' * 20_000):
            with pytest.raises(ConfigError, match="exceed 256 KiB"):
                a.client.submit(["true", *[argument] * 5], carry=True, cwd=str(directory))


@pytest.mark.parametrize("name", ["j", "lost-creation"])
def test_loss_of_the_last_job_write_counts_as_a_rollback(tmp_path: Path, name: str) -> None:
    async def check(url: str) -> None:
        client, rollbacks = await connect(url, "a"), []
        store = ClusterStore(client, print, print, lambda: rollbacks.append(True))
        await store.open()
        await store.write(WriteNode(NodeRow(name="a", id="a", epoch=1), 0))
        assert await store.write(WriteJob(JOB, 0)) == 2
        assert await store.write(WriteJob(replace(JOB, name=name), 3)) is None
        with suppress(NatsError):
            await store._check_revision()
        await client.close()
        assert rollbacks

    with LocalServer(tmp_path) as server:
        asyncio.run(check(server.url))


def test_oversized_exit_record_is_truncated(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        async with open_store(url) as (store, _, _):
            text = json.dumps({"what": "x" * (256 << 10)})
            row = JobRow(name="j", id="one", home="a", work=text, ending=text)
            assert await store.write(WriteJob(row, 0)) == 1

    with LocalServer(tmp_path) as server:
        asyncio.run(check(server.url))


@pytest.mark.slow
def test_delete_marker_expires_and_the_name_is_reusable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(url: str) -> None:
        async with open_store(url) as (store, cache, js):
            assert await store.upgrade_stream() == []
            assert await submit(store, cache) == 1
            await store.delete_job("j", 1)
            while (await js.stream_info(STREAM)).state.messages:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert await submit(store, cache) or await submit(store, cache)

    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL_S", 1)
    with LocalServer(tmp_path) as server:
        asyncio.run(check(server.url))


@pytest.mark.slow
def test_too_few_servers_cause_a_warning(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        async with open_store(url) as (store, _, _):
            assert "only one replica" in str(await store.upgrade_stream())

    first, second = local_servers(tmp_path, 2)
    with first, second:
        asyncio.run(check(first.url))


@pytest.mark.slow
def test_single_replica_is_increased_to_three(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        async with open_store(url) as (store, _, js):
            await js.update_stream((await js.stream_info(STREAM)).config, num_replicas=1)
            replicas = 1
            while replicas != 3:
                await asyncio.sleep(0.5)
                with suppress(TimeoutError, NatsError):
                    await store.upgrade_stream()
                    replicas = (await js.stream_info(STREAM)).config.num_replicas

    first, second, third = local_servers(tmp_path, 3)
    with first, second, third:
        asyncio.run(check(first.url))


@pytest.mark.slow
def test_lagging_replica_is_not_a_rollback(tmp_path: Path) -> None:
    """While a stream has no leader, each replica reports its own revision."""
    replicated, rollbacks = ReplicatedCluster(tmp_path), []

    async def check() -> None:
        client = await connect(replicated.url, "a")
        store = ClusterStore(client, print, print, lambda: rollbacks.append(True))
        js = client.jetstream(timeout=1)

        async def retry(call):
            while True:
                with suppress(TimeoutError, NatsError):
                    return await call()
                await asyncio.sleep(0.2)

        await retry(lambda: js.add_stream(jetstream._stream(), num_replicas=3))
        leader = await asyncio.to_thread(replicated.leader)
        # In the other order, or after a clean shutdown, the survivor can become the leader.
        next(server for server in replicated.servers if server is not leader).kill()
        leader.kill()
        # The leader delivered one more write than the survivor has applied.
        store.last_revision = (await retry(lambda: js.stream_info(STREAM))).state.last_seq + 1
        with suppress(NatsError):
            await store._check_revision()
        await client.close()

    with closing(replicated):
        replicated.start()
        asyncio.run(asyncio.wait_for(check(), HANG_S))
    assert not rollbacks
