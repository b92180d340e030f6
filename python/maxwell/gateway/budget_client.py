"""The gateway's client for reserving and settling funds with its parent process."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING

from maxwell.gateway.billing_ipc import (
    LINE_BYTES_MAX,
    Extend,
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

    from maxwell.records.energy_cost_pair import Amount
    from maxwell.records.model_bill import CallRecord


class BudgetClient:
    """Sends budget requests over the control socket to the process that holds the budget."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._request_ids = count(1)
        self._pending: dict[int, asyncio.Future[Granted]] = {}

    @classmethod
    async def open(cls, control: socket.socket) -> tuple[BudgetClient, Setup]:
        """Returns a connected client and the `Setup` message sent by the parent process."""
        reader, writer = await asyncio.open_unix_connection(sock=control, limit=LINE_BYTES_MAX)
        setup = read_by_gateway(await reader.readline())
        assert isinstance(setup, Setup)
        return cls(reader, writer), setup

    async def run(self) -> None:
        """Dispatches replies to pending requests until the parent process disconnects."""
        while line := await self._reader.readline():
            granted = read_by_gateway(line)
            assert isinstance(granted, Granted)
            future = self._pending.pop(granted.id)
            if not future.done():
                future.set_result(granted)

    async def reserve(
        self, purse: int, most: Amount, least: Amount, call: CallRecord, mode: ReserveMode
    ) -> Granted:
        """Requests a reservation, possibly waiting for other calls to release funds."""
        request_id = next(self._request_ids)
        return await self._request(Reserve(request_id, purse, most, least, call, mode), request_id)

    async def extend(self, number: int, most: Amount, least: Amount) -> Granted:
        """Requests more funds for a call in flight."""
        request_id = next(self._request_ids)
        return await self._request(Extend(request_id, number, most, least), request_id)

    async def split(self, purse: int, energy_uj: int | None, cost_microusd: int | None) -> Granted:
        """Requests a sub-budget: a share of the run's budget with a separate API key."""
        request_id = next(self._request_ids)
        return await self._request(Split(request_id, purse, energy_uj, cost_microusd), request_id)

    def settle(self, number: int, call: CallRecord) -> None:
        """Reports a reserved call's actual cost."""
        self._send(Settle(number, call))

    def refused(self, call: CallRecord) -> None:
        """Reports a call that was rejected before it was forwarded."""
        self._send(Refused(call))

    def join(self, purse: int) -> None:
        """Closes a sub-budget and returns its unspent funds to the parent budget."""
        self._send(Join(purse))

    async def close(self) -> None:
        """Flushes pending messages and closes the connection."""
        await self._writer.drain()
        self._writer.close()
        await self._writer.wait_closed()

    async def _request(self, message: ToOwner, request_id: int) -> Granted:
        future = asyncio.get_running_loop().create_future()
        self._pending[request_id] = future
        self._send(message)
        return await future

    def _send(self, message: ToOwner) -> None:
        self._writer.write(write(message))
