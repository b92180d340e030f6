"""Bounds the memory and the event loop time that one job's requests take from other jobs."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

REQUEST_BYTES_MAX: Final = 256 << 20
"""A job that has this much buffered cannot send more."""
BUFFERED_BYTES_MAX: Final = 512 << 20
"""The limit when reading responses. It is higher because they have been paid for."""
_INLINE_BYTES_MAX: Final = 256 << 10
"""Larger bodies are parsed outside the event loop."""

_Result = TypeVar("_Result")
_parser: Final = ThreadPoolExecutor(1)
"""Each job queues one body at a time, so jobs take turns."""


class JobLimits:
    """One job's share of the gateway process."""

    def __init__(self) -> None:
        self.buffered_bytes = 0
        self.parsing = asyncio.Lock()
        self._starting = asyncio.Lock()

    async def admit(self, task: asyncio.Task[object]) -> None:
        """Waits for the turn of the current task's request, and counts its bytes until it ends.

        A job starts one request per iteration of the event loop, however many it has sent.
        """
        buffers = _RequestBuffers(self)
        _current.set(buffers)
        task.add_done_callback(lambda _: release_bytes(buffers.size_bytes, buffers))
        async with self._starting:
            await asyncio.sleep(0)


class _RequestBuffers:
    def __init__(self, job: JobLimits) -> None:
        self.job = job
        self.size_bytes = 0


_current: Final[ContextVar[_RequestBuffers]] = ContextVar("request_buffers")


def hold_bytes(count: int, *, is_request: bool = False) -> bool:
    """Counts bytes that the current request has buffered; returns whether its job may hold them."""
    buffers = _current.get()
    buffers.size_bytes += count
    buffers.job.buffered_bytes += count
    return buffers.job.buffered_bytes <= (REQUEST_BYTES_MAX if is_request else BUFFERED_BYTES_MAX)


def release_bytes(count: int, buffers: _RequestBuffers | None = None) -> None:
    """Stops counting bytes of a request, by default the current one."""
    buffers = buffers or _current.get()
    buffers.size_bytes -= count
    buffers.job.buffered_bytes -= count


async def parse_fairly(data: bytes, parse: Callable[[], _Result]) -> _Result:
    """Calls `parse`, in a thread if `data` is large. It must not use the job's mutable state."""
    if len(data) <= _INLINE_BYTES_MAX:
        return parse()
    async with _current.get().job.parsing:
        return await asyncio.get_running_loop().run_in_executor(_parser, parse)
