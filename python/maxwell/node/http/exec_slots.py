"""Limits the connections into jobs, so that no client can exhaust the API process.

Each kind of request has its own slots, so streams never hold up a signal or a file operation.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import NodeError
from maxwell.node.async_tasks import within

if TYPE_CHECKING:
    from collections.abc import Callable

WAIT_MAX_S: Final = 120


class Pool(NamedTuple):
    """The limits on one kind of request. Each takes up to three descriptors and 1 MiB."""

    name: str
    per_job: int
    per_grant: int
    per_node: int
    """For all tenants together, and separately for the owner, whom they must not lock out."""
    waits: bool
    """Whether a request waits for a free slot."""


STREAMS: Final = Pool("followed commands, watchers and port connections", 256, 512, 2_048, False)
TRANSFERS: Final = Pool("transfers of files and input", 48, 96, 512, True)
CONTROLS: Final = Pool("short requests", 16, 32, 256, True)


class Occupant(NamedTuple):
    """A job, as far as it determines which limits apply."""

    name: str
    pid: int
    grant_id: str
    is_tenant: bool


class ExecSlots:
    """Counts connections by job, by the job's grant and in total."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, object, Pool]] = Counter()
        self._waiting: dict[asyncio.Event, tuple[Pool, Occupant]] = {}

    async def acquire(self, pool: Pool, job: Occupant) -> Callable[[], None]:
        """Reserves a slot, and returns the function that frees it.

        Raises:
            NodeError: MX2005 if none is free, or none becomes free within `WAIT_MAX_S`.
        """
        if not self._take(pool, job) and not (pool.waits and await self._wait(pool, job)):
            limits = _limits(pool, job)
            key = max(limits, key=lambda key: self._counts[key] - limits[key])
            raise NodeError(
                f"too many {pool.name} in {job.name!r}: the limit is {limits[key]} per {key[0]}",
                code="MX2005",
                hint="wait for one to finish, or detach long commands",
            )
        return lambda: self._release(pool, job)

    async def _wait(self, pool: Pool, job: Occupant) -> bool:
        granted = asyncio.Event()
        self._waiting[granted] = pool, job
        try:
            await within(WAIT_MAX_S, granted.wait())
        except asyncio.CancelledError:
            if granted.is_set():
                self._release(pool, job)
            raise
        finally:
            self._waiting.pop(granted, None)
        return granted.is_set()

    def _take(self, pool: Pool, job: Occupant) -> bool:
        limits = _limits(pool, job)
        if is_free := all(self._counts[key] < limit for key, limit in limits.items()):
            self._counts.update(limits.keys())
        return is_free

    def _release(self, pool: Pool, job: Occupant) -> None:
        for key in _limits(pool, job):
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]
        for granted, request in list(self._waiting.items()):
            if request[0] is pool and self._take(*request):
                del self._waiting[granted]
                granted.set()


def _limits(pool: Pool, job: Occupant) -> dict[tuple[str, object, Pool], int]:
    limits: dict[tuple[str, object, Pool], int] = {("job", job.pid, pool): pool.per_job}
    if job.grant_id:
        limits["grant", job.grant_id, pool] = pool.per_grant
    limits["node", job.is_tenant, pool] = pool.per_node
    return limits
