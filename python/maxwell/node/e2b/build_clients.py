"""Watches the client of a running build, which may end, or hold the room that the build needs.

A build may wait for room in the image cache, which cannot evict the images that sandboxes use. If
the client keeps its sandboxes and only waits for the build, their images are *claimed* as stalled,
so that nothing waits for them.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import MaxwellError
from maxwell.node.e2b.errors import E2bError
from maxwell.node.e2b.sandbox import sandbox_of
from maxwell.records.api import models as api
from maxwell.runtimes.vm.images.pulls import local_name
from maxwell.runtimes.vm.images.store import find_image
from maxwell.runtimes.vm.images.usage import claimed

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Generator

    from maxwell.node.e2b.builds import Build
    from maxwell.node.e2b.callers import Caller, Callers

JOB_POLL_S: Final = 1
IDLE_POLL_S: Final = 30
IDLE_POLLS: Final = 4
"""A deadlock must end before the client's sandboxes time out, by default after five minutes."""


class ClientState(NamedTuple):
    """The parts of a client's state that show whether it is making progress."""

    sandbox_ids: frozenset[str] = frozenset()
    images: frozenset[str] = frozenset()
    """Those of its sandboxes, and its own if it is a VM."""
    model_calls: int = 0
    is_busy: bool = False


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


class BuildClients:
    """Connects builds to the jobs and sandboxes of their clients."""

    def __init__(self, callers: Callers, activity: SandboxActivity) -> None:
        self._callers, self._activity = callers, activity

    @asynccontextmanager
    async def watching(self, build: Build, caller: Caller) -> AsyncGenerator[None]:
        tasks = (
            asyncio.create_task(self._follow_job(build, caller)),
            asyncio.create_task(claim_while_idle(lambda: self._observe(caller))),
        )
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
        if build.notices:
            await self._update_job(build, caller)

    async def _follow_job(self, build: Build, caller: Caller) -> None:
        while caller.job and not build.is_abandoned:
            await asyncio.sleep(JOB_POLL_S)
            await self._update_job(build, caller)

    async def _update_job(self, build: Build, caller: Caller) -> None:
        """Gives the build's notices to its job, or abandons the build if the job has ended."""
        with suppress(MaxwellError):  # An engine that does not answer may still run the job.
            if caller.job and not await self._callers.warn_job(caller.job, build.notices):
                build.is_abandoned = True

    async def _observe(self, caller: Caller) -> ClientState:
        used = await self._activity.observe(IDLE_POLL_S)
        sandbox_ids, images = set[str](), set[str]()
        model_calls, awaits_model = 0, False
        for job in await caller.node.ask(list[api.Process], "GET", "/processes"):
            if sandbox := sandbox_of(caller.node, job):
                is_own = caller.owns(sandbox) if caller.job else not sandbox.settings.owner
                if is_own and "maxwell.build" not in sandbox.record.metadata:
                    sandbox_ids.add(sandbox.id)
                    images.add(sandbox.record.image_digest)
            elif job.name == caller.job_name:
                images.add(local_name(job.image))
                model_calls = sum(bill.calls for bill in job.models)
                awaits_model = job.call_wait is not None
        is_busy = awaits_model or bool(used & sandbox_ids)
        return ClientState(frozenset(sandbox_ids), frozenset(images - {""}), model_calls, is_busy)


async def claim_while_idle(observe: Callable[[], Awaitable[ClientState]]) -> None:
    """Stops all waiting for a client's images while it does nothing but wait for its build.

    Such a client keeps its sandboxes until the build ends, so that wait would be a deadlock.
    """
    previous, idle_polls = ClientState(), 0
    with ExitStack() as claims:
        while True:
            with suppress(E2bError, MaxwellError, OSError):
                state = await observe()
                idle_polls = 0 if state.is_busy or state != previous else idle_polls + 1
                previous = state
                claims.close()
                for reference in state.images if idle_polls >= IDLE_POLLS else ():
                    image = await asyncio.to_thread(find_image, reference)
                    if image and image.is_cached:
                        claims.enter_context(claimed(image.path, "stalled"))
