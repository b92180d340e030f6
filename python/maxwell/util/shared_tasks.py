"""Waits for a task that must outlive the caller."""

import asyncio


async def result_of[T](task: asyncio.Future[T]) -> T:
    """Like `asyncio.shield`, which logs the task's error as a fault once a caller has left."""
    if not task.done():
        await asyncio.wait([task])
    return task.result()
