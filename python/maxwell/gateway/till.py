"""The gateway's side of the purse: it asks the owner before each call, and pays afterwards."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING

from maxwell.gateway.wire import (
    LINE_BYTES_MAX,
    Granted,
    Join,
    Refused,
    Reserve,
    ReserveMode,
    Settle,
    Setup,
    Split,
    ToOwner,
    read_by_gateway,
    write,
)

if TYPE_CHECKING:
    import socket

    from maxwell.gateway.bill import CallRecord
    from maxwell.gateway.purse import Amount


class Till:
    """Talks to the owner of the purse. `run` ends when the owner has gone."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._numbers = count(1)
        self._asked: dict[int, asyncio.Future[Granted]] = {}

    @classmethod
    async def open(cls, control: socket.socket) -> tuple[Till, Setup]:
        """Returns the till and what the owner says first."""
        reader, writer = await asyncio.open_unix_connection(sock=control, limit=LINE_BYTES_MAX)
        setup = read_by_gateway(await reader.readline())
        assert isinstance(setup, Setup)
        return cls(reader, writer), setup

    async def run(self) -> None:
        """Hands answers to whoever asked, until the owner closes."""
        while line := await self._reader.readline():
            granted = read_by_gateway(line)
            assert isinstance(granted, Granted)
            asked = self._asked.pop(granted.id)
            if not asked.done():
                asked.set_result(granted)

    async def reserve(
        self, purse: int, most: Amount, least: Amount, call: CallRecord, mode: ReserveMode
    ) -> Granted:
        """Asks for the most that a call can cost; waits while calls in flight may leave enough."""
        number = next(self._numbers)
        return await self._ask(Reserve(number, purse, most, least, call, mode), number)

    async def split(self, purse: int, energy_uj: int | None, cost_microusd: int | None) -> Granted:
        """Asks for a part of a purse."""
        number = next(self._numbers)
        return await self._ask(Split(number, purse, energy_uj, cost_microusd), number)

    def settle(self, number: int, call: CallRecord) -> None:
        """Says what a reserved call did cost."""
        self._say(Settle(number, call))

    def refused(self, call: CallRecord) -> None:
        """Says that a call never left."""
        self._say(Refused(call))

    def join(self, purse: int) -> None:
        """Gives a part back."""
        self._say(Join(purse))

    async def close(self) -> None:
        """Sees to it that all was said."""
        await self._writer.drain()
        self._writer.close()
        await self._writer.wait_closed()

    async def _ask(self, message: ToOwner, number: int) -> Granted:
        answer = asyncio.get_running_loop().create_future()
        self._asked[number] = answer
        self._say(message)
        return await answer

    def _say(self, message: ToOwner) -> None:
        self._writer.write(write(message))
