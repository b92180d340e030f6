"""Waits for a condition without blocking the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from support.program import HANG_S


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(HANG_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
