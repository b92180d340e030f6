"""Looks up pinned processes on peers. The cluster store has only their names."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.client.requests import process_path
from maxwell.errors import MaxwellError
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from maxwell.cluster.member import Member

PEER_TIMEOUT_S: Final = 3.0
"""Timeout after which an unresponsive peer is skipped."""


async def ask_peer[T](
    member: Member,
    node: str,
    path: str,
    kind: type[T],
    body: bytes = b"",
    *,
    timeout_s: float = PEER_TIMEOUT_S,
) -> T | None:
    """Returns a peer's answer to a GET, or a POST of `body`; None if it fails or is silent."""
    method = "POST" if body else "GET"
    try:
        response = await member.relay.request(node, method, path, body, timeout_s=timeout_s)
    except MaxwellError:
        return None
    return msgspec.json.decode(response.body, type=kind)


class PeerProcesses:
    """Queries peer nodes for their processes."""

    def __init__(self, member: Member) -> None:
        self._member = member

    @property
    def nodes(self) -> list[str]:
        """The other nodes that are up."""
        if not self._member.is_connected:
            return []
        return [
            node.name
            for node in self._member.reconciler.nodes.values()
            if node.name != self._member.name and node.is_up
        ]

    async def find(self, name: str) -> api.Process | None:
        """Finds the process with this name that has the highest `rank` among the peers."""
        members = self._member.reconciler.membership
        before = members.changes
        found = await self._search(name)
        if found is None and members.changes != before:
            return await self._search(name)  # A batch may have moved to a node that had answered.
        return found

    async def _search(self, name: str) -> api.Process | None:
        row, ring = self._member.jobs.get(name), self._member.reconciler.membership.ring
        owner = ring.holder_of(row.superseded_on) if row else ""
        is_peer = owner != self._member.name and ring.is_up(owner)
        if is_peer and (owned := await self._query(owner, name)) is not None:
            return owned
        responses = await asyncio.gather(*(self._query(node, name) for node in self.nodes))
        found = [process for process in responses if process is not None]
        return max(found, key=self.rank, default=None)

    def rank(self, process: api.Process) -> tuple[bool, bool, bool, str]:
        """Returns a sort key that ranks live processes highest, then the most recent ones.

        The job's row decides which process is the most recent, because nodes' clocks may differ.
        """
        row = self._member.jobs.get(process.name)
        supersedes_job = row is not None and row.superseded_on == process.node
        is_last_attempt = row is not None and (row.node, row.pid) == (process.node, process.pid)
        return process.outcome is None, supersedes_job, is_last_attempt, process.submitted_at

    async def _query(self, node: str, name: str) -> api.Process | None:
        return await ask_peer(self._member, node, process_path(name), api.Process)
