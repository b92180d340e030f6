"""A local test cluster of three replicated JetStream servers and three nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType

from nats.errors import Error as NatsError

from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.jetstream import REPLICAS, STREAM, SUBJECTS
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import MaxwellError
from support.cluster.nats_servers import local_servers
from support.cluster.nodes import Member, cluster
from support.program import HANG_S


class ReplicatedCluster:
    def __init__(self, directory: Path) -> None:
        self.servers = local_servers(directory, 3)
        self.members: list[Member] = []

    @property
    def url(self) -> str:
        return ",".join(server.url for server in self.servers)

    def start(self) -> None:
        for server in self.servers:
            server.start()

    def close(self) -> None:
        for server in self.servers:
            server.close()

    def leader(self) -> LocalServer:
        """Returns the stream leader, once both followers have caught up."""
        return self.servers[int(await_replicated(self.url).removeprefix("s"))]


def await_replicated(url: str) -> str:
    """Waits until the stream can survive the loss of any server; returns its leader's name."""

    async def leader() -> str:
        client = await connect(url, "observer")
        try:
            while True:
                with suppress(TimeoutError, NatsError):
                    group = (await client.jetstream(timeout=1).stream_info(STREAM)).cluster
                    followers = [replica for replica in group.replicas or () if replica.current]
                    if group.leader and len(followers) == REPLICAS - 1:
                        return group.leader
                await asyncio.sleep(0.1)
        finally:
            await client.close()

    return asyncio.run(asyncio.wait_for(leader(), HANG_S))


def await_heartbeats(url: str, names: list[str]) -> None:
    """Waits until each node has stored two more heartbeats, and so has a fresh lease."""

    async def watch() -> None:
        client, revisions = await connect(url, "observer"), {name: set() for name in names}
        try:
            while any(len(seen) < 3 for seen in revisions.values()):
                for name, seen in revisions.items():
                    with suppress(TimeoutError, NatsError):
                        stream, subject = client.jetstream(timeout=1), f"{SUBJECTS}node.{name}"
                        seen.add((await stream.get_last_msg(STREAM, subject)).seq)
                await asyncio.sleep(0.2)
        finally:
            await client.close()

    asyncio.run(asyncio.wait_for(watch(), HANG_S))


@contextmanager
def replicated_cluster(
    directory: Path, options_of: Mapping[str, tuple[str, ...]] = MappingProxyType({})
) -> Iterator[ReplicatedCluster]:
    """Starts the servers and nodes `a`, `b` and `c`, and stops them on exit."""
    replicated = ReplicatedCluster(directory)
    try:
        replicated.start()
        with cluster(
            directory, "a", "b", "c", url=replicated.url, options_of=options_of
        ) as replicated.members:
            yield replicated
    finally:
        replicated.close()


def accepts_job(member: Member, name: str) -> bool:
    """Returns whether a node currently accepts a job."""
    with suppress(MaxwellError):
        member.client.submit("samples:hello.wasm", name=name).wait()
        return True
    return False
