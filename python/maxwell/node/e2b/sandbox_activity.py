"""Tracks which sandboxes are serving their clients."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator


class SandboxActivity:
    """The open requests for sandboxes' commands, files and ports."""

    def __init__(self) -> None:
        self._requests: dict[object, str] = {}
        self._observers: dict[object, set[str]] = {}

    @contextmanager
    def serving(self, sandbox_id: str) -> Generator[None]:
        key = object()
        self._requests[key] = sandbox_id
        for used in self._observers.values():
            used.add(sandbox_id)
        try:
            yield
        finally:
            del self._requests[key]

    async def observe(self, duration_s: float) -> set[str]:
        """Waits, and returns the IDs of the sandboxes that had an open request meanwhile."""
        key = object()
        used = self._observers[key] = set(self._requests.values())
        try:
            await asyncio.sleep(duration_s)
        finally:
            del self._observers[key]
        return used
