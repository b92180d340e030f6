"""A worker's access to the records of owners: in its node's file, and on the node's peers."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import closing, suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.object_owners import (
    FILE_ERRORS,
    FIND_PATH,
    SHARE_PATH,
    Found,
    OwnerFile,
    Record,
)

if TYPE_CHECKING:
    from collections.abc import Collection

_NODE_TIMEOUT_S: Final = 5.0
"""Longer than the node waits for its peers."""
_HEADERS: Final = "Host: node\r\nConnection: close\r\n"
_UNSAVED_MAX: Final = 100_000
_BACKLOG_PER_WRITE: Final = 200


class Owners:
    """Stores and finds records. The arguments are those of `ObjectOwner`."""

    def __init__(self, file: str, node_socket: str) -> None:
        self._file = OwnerFile(Path(file))
        self._node_socket = node_socket
        self._unsaved: deque[Record] = deque(maxlen=_UNSAVED_MAX)

    def find(self, ids: Collection[int]) -> list[Record]:
        """Returns this node's records, or raises a `Refusal` that clients retry."""
        try:
            return self._file.find(ids) + [record for record in self._unsaved if record.id in ids]
        except FILE_ERRORS as error:
            message = f"failed to read who owns stored objects: {error}"
            raise Refusal("unreachable", message) from error

    def add(self, records: list[Record]) -> None:
        """Stores records. On a full disk they wait in memory, so that no paid reply is lost."""
        if not records:
            return
        backlog = list(islice(self._unsaved, _BACKLOG_PER_WRITE))
        try:
            self._file.add(backlog + records, time.time())
        except FILE_ERRORS:
            self._unsaved += records
        else:
            for _ in backlog:
                self._unsaved.popleft()

    async def find_on_peers(self, ids: Collection[int]) -> Found:
        """Returns the records that other nodes have."""
        if not self._node_socket:
            return Found([], is_complete=True)
        try:
            return msgspec.msgpack.decode(await self._ask_node(FIND_PATH, list(ids)), type=Found)
        except OSError, msgspec.DecodeError:
            return Found([], is_complete=False)

    async def share(self, records: list[Record]) -> None:
        """Waits until the reachable peers have some records. The others get them later."""
        if records and self._node_socket:
            with suppress(OSError):
                await self._ask_node(SHARE_PATH, records)

    async def _ask_node(self, path: str, message: object) -> bytes:
        body = msgspec.msgpack.encode(message)
        head = f"POST {path} HTTP/1.1\r\n{_HEADERS}Content-Length: {len(body)}\r\n\r\n"
        async with asyncio.timeout(_NODE_TIMEOUT_S):
            reader, writer = await asyncio.open_unix_connection(self._node_socket)
            with closing(writer):
                writer.write(head.encode() + body)
                return (await reader.read()).partition(b"\r\n\r\n")[2]


@cache
def shared_owners(file: str, node_socket: str) -> Owners:
    """Returns the `Owners` that all of a worker's jobs use."""
    return Owners(file, node_socket)
