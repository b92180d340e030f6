"""Combines concurrent requests into few calls."""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

ITEMS_MAX: Final = 500
"""A call with this many items accepts no more, which keeps it within one NATS message."""

T = TypeVar("T")


class Coalescer(Generic[T]):
    """Calls `send` once at a time for each key, with all the items that arrived in the meantime."""

    def __init__(
        self, send: Callable[[str, list[T]], Awaitable[None]], items_max: int = ITEMS_MAX
    ) -> None:
        self._send, self._items_max = send, items_max
        self._unsent: dict[str, list[T]] = {}
        self._latest: dict[str, asyncio.Task[None]] = {}

    async def add(self, key: str, items: list[T]) -> None:
        """Returns once the items have been sent, or raises the error of their call."""
        group = self._unsent.get(key)
        if group is None or len(group) >= self._items_max:
            group = self._unsent[key] = []
            call = self._call(key, group, self._latest.get(key))
            task = self._latest[key] = asyncio.create_task(call, context=Context())
            # Retrieves the error, which asyncio would log if every caller was cancelled.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        group.extend(items)
        await asyncio.shield(self._latest[key])

    async def _call(self, key: str, group: list[T], previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await asyncio.wait([previous])
        if self._unsent.get(key) is group:
            del self._unsent[key]
        try:
            await self._send(key, group)
        finally:
            if self._latest[key] is asyncio.current_task():
                del self._latest[key]
