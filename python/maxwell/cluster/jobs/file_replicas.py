"""Keeps a copy of jobs' files on a second node.

That node need not know the jobs. It retains a file for an hour after each request, so the node
that is responsible for the file repeats the request while a job needs it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.cluster.jobs.peer_files import UNREACHABLE, ReplicationRequest
from maxwell.errors import MaxwellError, NodeError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from maxwell.cluster.jobs.member_interface import MemberContext

RENEW_MS: Final = 600_000
_POLL_S: Final = 0.5
_TIMEOUTS_MAX: Final = 20
"""The number of request timeouts that one transfer of large files may take."""


class _Replica(NamedTuple):
    node: str
    epoch: int
    renew_at_ms: int


class FileReplicas:
    """Copies files to peers, and remembers where they are."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._replicas: dict[str, _Replica] = {}

    def node_of(self, digest: str) -> str:
        """Returns the peer that has a file, or an empty string if a copy or a renewal is due."""
        replica = self._replicas.get(digest)
        if replica is None or self._member.now_ms() >= replica.renew_at_ms:
            return ""
        node = self._member.reconciler.nodes.get(replica.node)
        return node.name if node and node.is_up and node.epoch == replica.epoch else ""

    async def ensure(self, digests: Iterable[str], preferred: Iterable[str] = ()) -> None:
        """Copies the files that have no replica to one peer. Does nothing if no peer is up.

        Raises:
            MaxwellError: the last peer's error, if no peer has stored them.
        """
        reconciler, failure = self._member.reconciler, None
        if not (missing := sorted({digest for digest in digests if not self.node_of(digest)})):
            return
        for name in dict.fromkeys((*preferred, *reconciler.group)):
            node = reconciler.nodes.get(name)
            if node is None or not node.is_up or name == self._member.name:
                continue
            try:
                await self.copy_to(name, missing)
            except MaxwellError as error:
                failure = error
                continue
            replica = _Replica(name, node.epoch, self._member.now_ms() + RENEW_MS)
            self._replicas.update(dict.fromkeys(missing, replica))
            return
        if failure is not None:
            raise failure

    async def copy_to(self, node: str, digests: list[str]) -> None:
        """Waits until a peer has stored files; raises `MaxwellError` if it fails or goes down."""
        if node != self._member.name and digests:
            await self.send(node, ReplicationRequest(digests, self._member.name))

    async def send(self, node: str, request: ReplicationRequest) -> None:
        """Like `copy_to`, for any request."""
        member = self._member
        transfer = asyncio.create_task(self._transfer(node, request))
        try:
            while member.relay.is_connected and member.reconciler.nodes[node].is_up:
                await asyncio.wait([transfer], timeout=_POLL_S)
                if transfer.done():
                    return transfer.result()
                if not member.reconciler.has_lease(member.now_ms()):
                    break
        finally:
            transfer.cancel()
        raise NodeError(f"node {node} is not responding", code=UNREACHABLE)

    async def _transfer(self, node: str, request: ReplicationRequest) -> None:
        for remaining in reversed(range(_TIMEOUTS_MAX)):
            try:
                return await request.send(self._member.relay, node)
            except NodeError as error:  # The peer's download continues after a timeout.
                if not (remaining and isinstance(error.__cause__, TimeoutError)):
                    raise

    def forget_except(self, needed: Collection[str]) -> None:
        """Drops the records of files that no job needs."""
        self._replicas = {key: value for key, value in self._replicas.items() if key in needed}
