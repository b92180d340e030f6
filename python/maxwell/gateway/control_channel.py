"""The gateway's end of the control connection, which carries the messages of every job."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import deque
from itertools import count
from typing import TYPE_CHECKING, Final

from maxwell.gateway.billing_ipc import NO_JOB, Granted, Sync, read_by_gateway, write

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.billing_ipc import Close, Setup, ToOwner

_READ_BYTES: Final = 1 << 16
_SYNC_INTERVAL_S: Final = 0.01
"""Limits how often requests with invalid keys can wake the engine."""


class ControlChannel:
    """Exchanges messages with the engine. Uses the socket directly, to receive descriptors."""

    def __init__(self, control: socket.socket) -> None:
        control.setblocking(False)
        self._socket = control
        self._loop = asyncio.get_running_loop()
        self._incoming = bytearray()
        self._outgoing = bytearray()
        self._listeners: deque[socket.socket | None] = deque()
        self._pending: dict[tuple[int, int], asyncio.Future[Granted]] = {}
        self._sync_ids = count(1)
        self._sync_lock = asyncio.Lock()
        self._next_sync: asyncio.Task[None] | None = None

    async def run(self, on_message: Callable[[int, Setup | Close], None]) -> None:
        """Dispatches replies and passes on other messages until the engine disconnects."""
        readable = asyncio.Event()
        self._loop.add_reader(self._socket, readable.set)
        try:
            while await readable.wait():
                readable.clear()
                if (lines := self._read()) is None:
                    return
                for number, message in map(read_by_gateway, lines):
                    if not isinstance(message, Granted):
                        on_message(number, message)
                    elif (reply := self._pending.get((number, message.id))) and not reply.done():
                        reply.set_result(message)
        finally:
            self._loop.remove_reader(self._socket)

    def take_listener(self) -> socket.socket | None:
        """Returns the socket of the current `Setup`; None if this process had no room for it."""
        return self._listeners.popleft()

    def send(self, job: int, message: ToOwner) -> None:
        """Sends a job's message without blocking."""
        is_blocked = bool(self._outgoing)
        self._outgoing += write(job, message)
        if not is_blocked:
            self._write()
            if self._outgoing:
                self._loop.add_writer(self._socket, self._on_writable)

    async def request(self, job: int, message: ToOwner, request_id: int) -> Granted:
        """Sends a job's message and returns the reply."""
        reply = self._pending[job, request_id] = self._loop.create_future()
        try:
            self.send(job, message)
            return await reply
        finally:
            del self._pending[job, request_id]

    async def sync(self) -> None:
        """Waits until each side has read everything that the other has sent so far."""
        if self._next_sync is None:
            self._next_sync = asyncio.create_task(self._sync())
        await asyncio.shield(self._next_sync)

    def close(self) -> None:
        """Closes the connection."""
        self._loop.remove_writer(self._socket)
        self._socket.close()

    async def _sync(self) -> None:
        async with self._sync_lock:
            await asyncio.sleep(_SYNC_INTERVAL_S)
            self._next_sync = None
            request_id = next(self._sync_ids)
            await self.request(NO_JOB, Sync(request_id), request_id)

    def _read(self) -> list[bytes] | None:
        """Returns the complete lines that have arrived, or None at EOF."""
        try:
            data, descriptors, flags, _ = socket.recv_fds(self._socket, _READ_BYTES, 1)
        except BlockingIOError:
            return []
        except OSError:
            return None
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
            self._listeners.append(socket.socket(fileno=descriptor))
        if flags & socket.MSG_CTRUNC:
            self._listeners.append(None)
        self._incoming += data
        if b"\n" not in data:
            return [] if data else None
        *lines, self._incoming = self._incoming.split(b"\n")
        return [bytes(line) for line in lines]

    def _write(self) -> None:
        try:
            del self._outgoing[: self._socket.send(self._outgoing)]
        except BlockingIOError:
            pass
        except OSError:
            self._outgoing.clear()  # The engine has exited, and `run` is about to return.

    def _on_writable(self) -> None:
        self._write()
        if not self._outgoing:
            self._loop.remove_writer(self._socket)
