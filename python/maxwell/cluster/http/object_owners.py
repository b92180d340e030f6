"""Tells every node who owns each object, such as a file, that a model provider stores.

A gateway worker shares a new record with the node's group before its client sees the ID. In the
background, each node also sends that group whatever has changed in its file, which carries records
around the ring and to nodes that were away. A node that still lacks a record asks all members.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import msgpack
from starlette.responses import Response
from starlette.routing import Route

from maxwell.errors import MaxwellError, NodeError
from maxwell.gateway.shared.object_owners import (
    FILE_ERRORS,
    FIND_PATH,
    NOBODY,
    PAGE_RECORDS,
    SHARE_PATH,
    Found,
    OwnerFile,
    Record,
)
from maxwell.node.async_tasks import spawn
from maxwell.records.api.state_dir import OWNERS_FILE
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from starlette.requests import Request

    from maxwell.cluster.jobs.member_interface import MemberContext

_CHANGES_PATH: Final = "/v1/cluster/object-owners/changes"
_ANSWER_TIMEOUT_S: Final = 3.0
_GROUP_WAIT_S: Final = 0.1
"""After this long, a reply waits for one peer's copy only. Any node can look a record up there."""
_SYNC_INTERVAL_S: Final = 2.0
_PAGE_INTERVAL_S: Final = 0.1
"""Lets a peer's workers write to its file during a long transfer."""


class _Changes(NamedTuple):
    """The records between two positions in the file of the node whose ID is `sender`."""

    sender: str
    after: int
    records: list[Record]
    last: int


class ClusterOwners:
    """Both sides of the exchange. `routes` serve this node's gateway workers."""

    def __init__(self, member: MemberContext, state: Path) -> None:
        self._member = member
        self._file = OwnerFile(state / OWNERS_FILE)
        self._file_lock = threading.Lock()
        self._cursors: dict[tuple[str, int], int] = {}
        """The position that each peer has confirmed, by its name and epoch."""
        self._lagging: set[str] = set()
        """The peers that have missed a record. No reply waits for them until they catch up."""
        self._sending: set[asyncio.Task[bool]] = set()
        self.routes: Final = [
            Route(FIND_PATH, self._find_on_peers, methods=["POST"]),
            Route(SHARE_PATH, self._share, methods=["POST"]),
        ]
        self.peer_routes: Final = [
            Route(FIND_PATH, self._find_here, methods=["POST"]),
            Route(SHARE_PATH, self._receive_shared, methods=["POST"]),
            Route(_CHANGES_PATH, self._receive_changes, methods=["POST"]),
        ]

    async def run(self) -> None:
        """Keeps the files of this node's group up to date."""
        while True:
            await asyncio.sleep(until_tick_s(_SYNC_INTERVAL_S))
            if self._file.path.exists():
                await asyncio.gather(*map(self._send_changes, self._group()))

    def _group(self) -> list[str]:
        return list(filter(self._can_ask, self._member.reconciler.membership.ring.group))

    def _can_ask(self, peer: str) -> bool:
        ring = self._member.reconciler.membership.ring
        return ring.is_up(peer) and self._member.relay.is_connected

    async def _ask(self, peer: str, path: str, body: bytes) -> bytes | None:
        """Returns a peer's answer, or None if it gives none."""
        if self._can_ask(peer):
            with suppress(MaxwellError):
                relay = self._member.relay
                reply = await relay.request(peer, "POST", path, body, timeout_s=_ANSWER_TIMEOUT_S)
                return reply.body
        return None

    async def _use_file[Result](self, work: Callable[[], Result]) -> Result:
        def work_alone() -> Result:
            with self._file_lock:
                return work()

        try:
            return await asyncio.to_thread(work_alone)
        except FILE_ERRORS as error:
            raise NodeError(f"failed to use {self._file.path}: {error}", code="MX2008") from error

    async def _find_on_peers(self, request: Request) -> Response:
        body, member = await request.body(), self._member
        missing = msgpack.decode(body, type=set[int])
        peers = [name for name in member.reconciler.members if name != member.name]
        asking = [asyncio.create_task(self._ask(peer, FIND_PATH, body)) for peer in peers]
        records: list[Record] = []
        # Without a lease, this node may not know of every member.
        is_complete = member.reconciler.has_lease(member.now_ms())
        for next_answer in asyncio.as_completed(asking):
            if (answer := await next_answer) is None:
                is_complete = False
                continue
            records += msgpack.decode(answer, type=list[Record])
            if missing <= {record.id for record in records if record.holder != NOBODY}:
                break
        for task in asking:
            task.cancel()
        return Response(msgpack.encode(Found(records, is_complete)))

    async def _find_here(self, request: Request) -> Response:
        ids = msgpack.decode(await request.body(), type=list[int])
        return Response(msgpack.encode(await self._use_file(lambda: self._file.find(ids))))

    async def _share(self, request: Request) -> Response:
        body = await request.body()

        async def send(peer: str) -> bool:
            if await self._ask(peer, SHARE_PATH, body) is None:
                self._lagging.add(peer)
                return False
            return True

        peers = (peer for peer in self._group() if peer not in self._lagging)
        sending = [spawn(self._sending, send(peer)) for peer in peers]
        if sending:
            await asyncio.wait(sending, timeout=_GROUP_WAIT_S)
        for is_stored in asyncio.as_completed(sending):
            if await is_stored:
                break
        return Response(status_code=204)

    async def _receive_shared(self, request: Request) -> Response:
        records = msgpack.decode(await request.body(), type=list[Record])
        await self._use_file(lambda: self._file.add(records, self._member.clock.wall_s()))
        return Response(status_code=204)

    async def _send_changes(self, peer: str) -> None:
        while await self._send_page(peer):  # noqa: ASYNC110 - paces a transfer
            await asyncio.sleep(_PAGE_INTERVAL_S)

    async def _send_page(self, peer: str) -> bool:
        """Sends a peer the next records that it lacks, and returns whether more should follow."""
        reconciler = self._member.reconciler
        if (row := reconciler.nodes.get(peer)) is None:
            return False
        after = self._cursors.get((peer, row.epoch), 0)
        records, last = await self._use_file(lambda: self._file.changes(after))
        if not records and peer not in self._lagging:
            return False
        changes = _Changes(reconciler.metrics.id, after, records, last)
        if (answer := await self._ask(peer, _CHANGES_PATH, msgpack.encode(changes))) is None:
            return False
        self._lagging.discard(peer)
        cursor = self._cursors[peer, row.epoch] = int(answer)
        return cursor != last or len(records) == PAGE_RECORDS

    async def _receive_changes(self, request: Request) -> Response:
        """Stores a page that leaves no gap, and returns the position at which to continue."""
        changes = msgpack.decode(await request.body(), type=_Changes)

        def store() -> int:
            if changes.after <= self._file.cursor(changes.sender) < changes.last:
                self._file.add(changes.records, self._member.clock.wall_s())
                self._file.set_cursor(changes.sender, changes.last)
            return self._file.cursor(changes.sender)

        return Response(str(await self._use_file(store)))
