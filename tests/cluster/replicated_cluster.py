"""A local test cluster of three replicated JetStream servers and three nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nats.errors import Error as NatsError

from cluster.nodes import Member, cluster
from maxwell.cluster.transport.jetstream import STREAM, connect
from maxwell.cluster.transport.local_nats_server import LocalServer, local_servers
from maxwell.errors import MaxwellError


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
        """Returns the current stream leader."""
        return self.servers[int(asyncio.run(self._leader()).removeprefix("s"))]

    async def _leader(self) -> str:
        client = await connect(self.url, "looker")
        try:
            while True:
                with suppress(TimeoutError, NatsError):
                    info = await client.jetstream(timeout=5).stream_info(STREAM)
                    if info.cluster.leader:
                        return info.cluster.leader
                await asyncio.sleep(0.1)
        finally:
            await client.close()


@contextmanager
def replicated_cluster(directory: Path, *options: str) -> Iterator[ReplicatedCluster]:
    """Starts the servers and nodes `a`, `b` and `c`, and stops them on exit."""
    replicated = ReplicatedCluster(directory)
    try:
        replicated.start()
        with cluster(
            directory, "a", "b", "c", url=replicated.url, options=options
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
