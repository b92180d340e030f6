"""Combines concurrent requests into few calls."""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import TYPE_CHECKING, Final

from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable

ITEMS_MAX: Final = 500
"""The most items in a call, which keeps it within one NATS message."""


class Coalescer[K: Hashable, T]:
    """Calls `send` once at a time for each key, with all the items that arrived in the meantime."""

    def __init__(
        self, send: Callable[[K, list[T]], Awaitable[None]], items_max: int = ITEMS_MAX
    ) -> None:
        self._send, self._items_max = send, items_max
        self._unsent: dict[K, list[T]] = {}  # The newest group of items, until its call starts.
        self._latest: dict[K, asyncio.Task[None]] = {}  # Each call waits for the one before it.

    async def add(self, key: K, items: list[T]) -> None:
        """Returns once the items have been sent, or raises the first error of their calls."""
        calls: dict[asyncio.Task[None], None] = {}
        for item in items:
            self._open_group(key).append(item)
            calls[self._latest[key]] = None
        for call in calls:
            await result_of(call)

    def _open_group(self, key: K) -> list[T]:
        group = self._unsent.get(key)
        if group is None or len(group) >= self._items_max:
            group = self._unsent[key] = []
            call = self._call(key, group, self._latest.get(key))
            task = self._latest[key] = asyncio.create_task(call, context=Context())
            # Retrieves the error, which asyncio would log if every caller was cancelled.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return group

    async def _call(self, key: K, group: list[T], previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await asyncio.wait([previous])
        if self._unsent.get(key) is group:
            del self._unsent[key]
        try:
            await self._send(key, group)
        finally:
            if self._latest[key] is asyncio.current_task():
                del self._latest[key]
