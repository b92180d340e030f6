"""Tells the image cache which templates the endpoint's clients still need."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.images.store import try_hold

if TYPE_CHECKING:
    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.keys import JobKey
    from maxwell.runtimes.vm.images.store import Image

LEASE_S: Final = 120


class TemplateLeases:
    """Holds a cached template from the answer that it exists until its client starts a sandbox."""

    def __init__(self) -> None:
        self._leases: dict[tuple[JobKey | None, str], tuple[ExitStack, asyncio.TimerHandle]] = {}

    async def take(self, caller: Caller, image: Image) -> bool:
        """Holds an image for at most `LEASE_S`. Returns False if it has just been evicted."""
        if not image.is_cached:
            return True
        if (hold := await asyncio.to_thread(try_hold, image)) is None:
            return False
        self._release(caller, image.digest)
        expiry = asyncio.get_running_loop().call_later(LEASE_S, self._release, caller, image.digest)
        self._leases[caller.job, image.digest] = hold, expiry
        return True

    def redeem(self, caller: Caller, digest: str) -> ExitStack:
        """Ends a lease, if there is one, and returns its hold, which lasts until it is closed."""
        if (lease := self._leases.pop((caller.job, digest), None)) is None:
            return ExitStack()
        hold, expiry = lease
        expiry.cancel()
        return hold

    def _release(self, caller: Caller, digest: str) -> None:
        self.redeem(caller, digest).close()
