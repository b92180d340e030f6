"""A worker's end of the control connection, which carries the messages of all of its jobs."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.gateway.shared.billing_ipc import (
    NO_JOB,
    Granted,
    Reserve,
    Settle,
    Sync,
    read_by_gateway,
    write,
)
from maxwell.gateway.shared.message_socket import MessageSocket
from maxwell.gateway.shared.usage_files import UsageWriter
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.gateway.shared.billing_ipc import Extend, Instruction, Reuse, Split, ToOwner
    from maxwell.gateway.shared.doorbell import Doorbell

_SYNC_INTERVAL_S: Final = 0.01
"""Limits how often requests with invalid keys can wake the engine."""
_SETTLEMENTS_KEPT: Final = 2_048
"""The engine commits a settlement within a second. These cover that at a worker's full speed."""


class ControlChannel:
    """Exchanges messages with the engine. If that dies, settlements go to a usage file instead."""

    def __init__(
        self, control: socket.socket, doorbell: Doorbell, usage_directory: Path | None
    ) -> None:
        self._usage_directory = usage_directory
        self._usage_file: UsageWriter | None = None
        self._settlements: deque[bytes] = deque(maxlen=_SETTLEMENTS_KEPT)
        """The latest ones, which the engine may not have committed."""
        self._doorbell = doorbell
        self._socket = MessageSocket(control)
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._pending: dict[tuple[int, int], asyncio.Future[Granted]] = {}
        self._sync_ids = count(1)
        self._sync_lock = asyncio.Lock()
        self._next_sync: asyncio.Task[None] | None = None

    @property
    def is_blocked(self) -> bool:
        """Whether messages are waiting for the engine to read earlier ones."""
        return self._socket.is_blocked

    @property
    def leaves_usage(self) -> bool:
        """Whether the engine has died, and its next boot will read further settlements."""
        return self._usage_file is not None

    async def run(self, on_message: Callable[[int, Instruction], None]) -> None:
        """Dispatches replies and passes on other messages until the engine disconnects."""
        self._loop.add_reader(self._socket, self._on_readable, on_message)
        try:
            await self._ended
        finally:
            self._loop.remove_reader(self._socket)

    def take_attachment(self) -> socket.socket | None:
        """Returns the socket of the current message; None if this process had no room for it."""
        return self._socket.take_attachment()

    def send(
        self,
        job: int,
        message: ToOwner,
        client: socket.socket | None = None,
        *,
        can_wait: bool = False,
        is_followed: bool = False,
    ) -> None:
        """Sends a job's message without blocking, and gives away the connection `client`.

        Args:
            is_followed: whether the engine may read it with the job's next message.
        """
        was_blocked = self._socket.is_blocked
        line = write(job, message)
        if isinstance(message, Settle):
            self._keep(line)
        self._socket.send(line, client, gives=client is not None)
        if self._socket.is_blocked or not is_followed:
            self._doorbell.ring(can_wait=can_wait and not self._socket.is_blocked)
        if self._socket.is_blocked and not was_blocked:
            self._loop.add_writer(self._socket, self._on_writable)

    async def request(self, job: int, message: Reserve | Reuse | Extend | Split | Sync) -> Granted:
        reply = self._pending[job, message.id] = self._loop.create_future()
        try:
            self.send(job, message)
            return await reply
        except asyncio.CancelledError:
            if isinstance(message, Reserve):  # The engine may have stored the reservation.
                unsent = replace(message.call, failed=True, refused=True, is_deferred=True)
                self._keep(write(job, Settle(message.id, unsent)))
            raise
        finally:
            del self._pending[job, message.id]

    async def sync(self) -> None:
        """Waits until each side has read everything that the other has sent so far."""
        if self._next_sync is None:
            self._next_sync = asyncio.create_task(self._sync())
        await result_of(self._next_sync)

    def stop(self) -> None:
        """Makes `run` return."""
        if not self._ended.done():
            self._ended.set_result(None)

    def close(self) -> None:
        self._loop.remove_writer(self._socket)
        self._socket.close()
        if self._usage_file is not None:
            self._usage_file.close()

    def _keep(self, settlement: bytes) -> None:
        if self._usage_file is None:
            self._settlements.append(settlement)
        else:
            self._usage_file.write([settlement])

    def _on_engine_lost(self) -> None:
        if self._usage_directory is not None:
            with suppress(OSError):
                self._usage_file = UsageWriter(self._usage_directory)
                self._usage_file.write(self._settlements)
        self.stop()

    async def _sync(self) -> None:
        async with self._sync_lock:
            await asyncio.sleep(_SYNC_INTERVAL_S)
            self._next_sync = None
            await self.request(NO_JOB, Sync(next(self._sync_ids)))

    def _on_readable(self, on_message: Callable[[int, Instruction], None]) -> None:
        if self._ended.done():
            return
        try:
            if (lines := self._socket.read()) is None:
                self._on_engine_lost()
            for number, message in map(read_by_gateway, lines or ()):
                if not isinstance(message, Granted):
                    on_message(number, message)
                elif (reply := self._pending.get((number, message.id))) and not reply.done():
                    reply.set_result(message)
        except Exception as error:  # Later messages depend on this one, so the worker must end.
            self._ended.set_exception(error)

    def _on_writable(self) -> None:
        self._socket.flush()
        self._doorbell.ring()
        if not self._socket.is_blocked:
            self._loop.remove_writer(self._socket)
