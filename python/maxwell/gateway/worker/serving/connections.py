"""Accepts client connections and bounds their number, for each job and before authentication."""

from __future__ import annotations

import asyncio
import resource
from typing import TYPE_CHECKING, Final, Protocol

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.serving.client_connection import Connection, Handler

if TYPE_CHECKING:
    import socket


JOB_CONNECTIONS_MAX: Final = 1_024
"""The official SDKs open at most 1,000 connections."""
ANONYMOUS_CONNECTIONS_MAX: Final = JOB_CONNECTIONS_MAX
"""TCP connections that have not sent a valid key. A new one replaces the oldest."""
_DESCRIPTORS_DIVISOR: Final = 8
"""A call uses up to three descriptors, so one job cannot take half of the process's limit."""
_CONNECTION_DESCRIPTORS: Final = 2
"""A client's connection, and the provider's."""
_ACCEPTS_MAX: Final = 16
"""Connections accepted from one listener before other work gets a turn."""
_ACCEPT_RETRY_S: Final = 0.1


class Abortable(Protocol):
    """A connection that returns its descriptor to the pool when it is aborted."""

    def abort(self) -> None: ...


class DescriptorPool:
    """Divides the process's descriptors among all jobs' listeners and connections.

    A job may hold no more than remain free. An eighth is kept for new listeners and other files.
    An idle job holds one for each open connection, and a sandbox or VM one more for its listener.

    Attributes:
        idle: the clients' connections that are between requests, oldest first.
        spare: the providers' idle connections, oldest first. They are closed before any other.
    """

    def __init__(self) -> None:
        self.size = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self.free = self.size - self.size // _DESCRIPTORS_DIVISOR
        self.idle: dict[Connection, None] = {}
        self.spare: dict[Abortable, None] = {}

    def make_room(self, held: int) -> bool:
        """Closes idle connections until a job with `held` of them may have one more, if it can."""
        needed = (held + 1) * _CONNECTION_DESCRIPTORS
        while self.free < needed and (self.spare or self.idle):
            next(iter(self.spare or self.idle)).abort()
        return self.free >= needed


class ConnectionGroup:
    """The connections of one job, or the anonymous ones, until a valid key lets a job `adopt` them.

    A full job stops accepting. A full anonymous group drops its oldest connection instead.
    """

    def __init__(self, pool: DescriptorPool, *, is_anonymous: bool = False) -> None:
        self.pool = pool
        wanted = ANONYMOUS_CONNECTIONS_MAX if is_anonymous else JOB_CONNECTIONS_MAX
        self.limit = min(wanted, pool.size // _DESCRIPTORS_DIVISOR)
        self.is_anonymous = is_anonymous
        self._members: dict[Connection, None] = {}
        self._listener: socket.socket | None = None
        self.handler: Handler | None = None
        self._is_accepting = False
        self._opening: dict[asyncio.Task[None], None] = {}

    def listen(self, listener: socket.socket, handler: Handler) -> None:
        listener.setblocking(False)
        self._listener, self.handler = listener, handler
        self.pool.free -= 1
        self.pool.make_room(0)
        self._resume()

    def has_room(self) -> bool:
        """Returns whether `take` may add a connection, closing idle ones if necessary."""
        held = 0 if self.is_anonymous else len(self._members)
        return len(self._members) < self.limit and self.pool.make_room(held)

    def take(self, client: socket.socket, received: bytes, handler: Handler | None = None) -> None:
        """Adds a connection. `handler` defaults to that of the group's listener."""
        if (handler := handler or self.handler) is None:
            client.close()
            return
        connection = Connection(handler, self, client, received)
        self._add(connection)
        task = asyncio.create_task(_open(connection, client))
        self._opening[task] = None
        task.add_done_callback(self._opening.pop)

    @property
    def members(self) -> list[Connection]:
        return list(self._members)

    def adopt(self, connection: Connection) -> None:
        """Moves a connection into the group.

        Raises:
            Refusal: the group is full.
        """
        if connection.group is self or connection.transport is None:
            return
        if len(self._members) >= self.limit:
            raise Refusal("busy", f"too many connections to the gateway (maximum {self.limit:,})")
        if self._members and not self.pool.make_room(len(self._members)):
            raise Refusal("busy", "too many connections to the gateway")
        connection.group.discard(connection)
        self._add(connection)

    def discard(self, connection: Connection) -> None:
        if connection in self._members:
            del self._members[connection]
            self.pool.idle.pop(connection, None)
            self.pool.free += _CONNECTION_DESCRIPTORS
        self._resume()

    def close(self) -> None:
        self.stop_listening()
        for connection in self.members:
            connection.abort()

    def stop_listening(self) -> None:
        self._pause()
        if self._listener is not None:
            self._listener.close()
            self._listener = None
            self.pool.free += 1

    def _add(self, connection: Connection) -> None:
        connection.group = self
        self._members[connection] = None
        self.pool.free -= _CONNECTION_DESCRIPTORS

    def _resume(self) -> None:
        if self._listener is not None and not self._is_accepting:
            self._is_accepting = True
            asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def _pause(self) -> None:
        if self._listener is not None and self._is_accepting:
            self._is_accepting = False
            asyncio.get_running_loop().remove_reader(self._listener)

    def _retry_later(self) -> None:
        self._pause()
        asyncio.get_running_loop().call_later(_ACCEPT_RETRY_S, self._resume)

    def _accept(self) -> None:
        assert self._listener is not None
        for _ in range(_ACCEPTS_MAX):
            is_full = len(self._members) >= self.limit
            if is_full and not self.is_anonymous:
                self._pause()
                return
            if not self.pool.make_room(0 if self.is_anonymous else len(self._members)):
                self._retry_later()
                return
            try:
                client, _ = self._listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError:  # Out of descriptors or memory.
                self._retry_later()
                return
            if is_full:
                next(iter(self._members)).abort()
            self.take(client, b"")


async def _open(connection: Connection, client: socket.socket) -> None:
    try:
        await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, client)
    except OSError:
        connection.abort()
        client.close()
