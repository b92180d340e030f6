"""Bounds the memory and the event loop time that one job's requests take from other jobs."""

from __future__ import annotations

import asyncio
import os
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.serving.turns import Share

if TYPE_CHECKING:
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.turns import Turns

REQUEST_BYTES_MAX: Final = 256 << 20
"""A job that has this much buffered cannot send more."""
BUFFERED_BYTES_MAX: Final = 512 << 20
"""The limit when reading responses. It is higher because they have been paid for."""
_ADDED_POOL_BYTES: Final = 1 << 30
POOL_BYTES: Final = max(
    _ADDED_POOL_BYTES, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 8
)
"""The limit for all jobs of the first worker together."""


class BufferPool:
    """The memory for all jobs' bodies.

    A job may hold no more than remains free, so jobs with large bodies leave room for the others.

    Attributes:
        offloading_jobs: the jobs that have, or wait for, a child process to decode a body.
    """

    def __init__(self) -> None:
        self.free_bytes = POOL_BYTES
        self.offloading_jobs = 0

    def shrink(self) -> None:
        """Lowers the limit to that of an added worker, so that all of them fit in memory."""
        self.free_bytes -= max(0, POOL_BYTES - _ADDED_POOL_BYTES)


class JobLimits:
    """One job's share of the gateway process."""

    __slots__ = ("_share", "_turns", "buffered_bytes", "offloading", "pool")

    def __init__(self, pool: BufferPool, turns: Turns) -> None:
        self.pool = pool
        self.buffered_bytes = 0
        self.offloading = asyncio.Lock()
        self._turns, self._share = turns, Share()

    async def admit(self, size_bytes: int) -> None:
        """Waits for the current request's turn, and counts its bytes until `release_request`."""
        _current.set(_RequestBuffers(self))
        await self._turns.wait(self._share, size_bytes)


class _RequestBuffers:
    def __init__(self, job: JobLimits) -> None:
        self.job = job
        self.size_bytes = 0

    def add(self, count: int) -> None:
        self.size_bytes += count
        self.job.buffered_bytes += count
        self.job.pool.free_bytes -= count


_current: Final[ContextVar[_RequestBuffers]] = ContextVar("request_buffers")


def current_job() -> JobLimits:
    """Returns the limits of the current request's job."""
    return _current.get().job


def is_disconnected(request: Request) -> bool:
    """Returns whether the client has closed its connection."""
    transport = request.writer.transport
    return transport is None or transport.is_closing()


def hold_bytes(count: int, *, is_request: bool = False) -> bool:
    """Counts bytes that the current request has buffered; returns whether its job may hold them."""
    buffers = _current.get()
    buffers.add(count)
    job = buffers.job
    if is_request:
        return job.buffered_bytes <= min(REQUEST_BYTES_MAX, job.pool.free_bytes // 2)
    return job.buffered_bytes <= min(BUFFERED_BYTES_MAX, job.pool.free_bytes)


def release_request() -> None:
    """Stops counting any bytes of the current request."""
    if (buffers := _current.get(None)) is not None and buffers.size_bytes:
        buffers.add(-buffers.size_bytes)


def release_bytes(count: int) -> None:
    """Stops counting bytes of the current request."""
    _current.get().add(-count)
