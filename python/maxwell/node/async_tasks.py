"""Background tasks and timed waits for the API process's event loop."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable, Coroutine


def spawn[T](tasks: set[asyncio.Task[T]], work: Coroutine[object, object, T]) -> asyncio.Task[T]:
    """Starts a task that stays in `tasks` until it ends, since the loop holds it only weakly."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


async def within[T](timeout_s: float, work: Awaitable[T]) -> T | None:
    """Returns the result of `work`, or cancels it and returns None after `timeout_s`."""
    try:
        async with asyncio.timeout(timeout_s):
            return await work
    except TimeoutError:
        return None
