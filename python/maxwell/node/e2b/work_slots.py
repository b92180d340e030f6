"""Queues work that is expensive for the host."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

SLOTS: Final = 2


class NamedLocks:
    """A lock for each name, which exists for as long as it is in use."""

    def __init__(self) -> None:
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    def of(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())


class WorkSlots:
    """Admits `SLOTS` tasks at a time, of which a grant has at most one."""

    def __init__(self) -> None:
        self._slots, self._grants = asyncio.Semaphore(SLOTS), NamedLocks()

    @asynccontextmanager
    async def take(self, grant_id: str) -> AsyncGenerator[None]:
        async with self._grants.of(grant_id) if grant_id else nullcontext(), self._slots:
            yield
