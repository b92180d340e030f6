"""Pulls jobs from the work queue while this node has room for them.

A node that suits the next job best *waits* at the queue, and the others *poll* it. After returning
a message for a peer to take, a node *yields*: it pauses, so that it does not pull the same one
again.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from nats.errors import Error as NatsError

from maxwell.cluster.core.job_queue import POLL_MS
from maxwell.cluster.jobs.error_boundary import log
from maxwell.cluster.transport.work_queue import STREAM
from maxwell.node.async_tasks import within

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.core.actions import Action, Enqueue
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.transport.work_queue import WorkQueue

REOPEN_S: Final = 15.0
"""Interval between attempts to open a queue that this node may not use."""


class QueueWorker:
    """Connects the reconciler's queue decisions to JetStream. `execute` runs an action."""

    def __init__(
        self, member: MemberContext, queue: WorkQueue, execute: Callable[[Action], None]
    ) -> None:
        self._member, self._queue, self._execute = member, queue, execute
        self._reconciler = member.reconciler
        self._reconciler.assignment.has_queue = True
        self._published = asyncio.Event()

    async def publish(self, job: Enqueue) -> None:
        """Queues a job, and then looks whether it is left for this node."""
        await self._queue.publish(job)
        self._published.set()

    async def run(self) -> None:
        """Pulls until cancelled, and opens the queue again after each failure."""
        while True:
            with suppress(TimeoutError, NatsError):
                if await self._open():
                    await self._pull_jobs()
                await asyncio.sleep(REOPEN_S)
            await asyncio.sleep(1)

    async def _open(self) -> bool:
        assignment, is_open = self._reconciler.assignment, await self._queue.open()
        if assignment.has_queue and not is_open:
            log(
                f"cannot use the NATS stream {STREAM}, so jobs start without waiting for free "
                f"cores; {self._queue.failure}"
            )
        assignment.has_queue = is_open
        return is_open

    def _mode(self) -> str | None:
        now_ms = self._member.now_ms()
        return (
            self._reconciler.queue.pull_mode(now_ms)
            if self._reconciler.may_assign(now_ms)
            else None
        )

    async def _pull_jobs(self) -> None:
        while True:
            await self._member.rows.wait_until(lambda: self._mode() is not None)
            waits = self._mode() == "wait"
            self._published.clear()
            if not (await self._queue.pull(partial(self._take, waits), waits=waits) or waits):
                await within(self._reconciler.queue.poll_ms / 1_000, self._published.wait())
            elif self._reconciler.queue.is_yielding:
                self._reconciler.queue.is_yielding = False
                await asyncio.sleep(POLL_MS / 1_000)

    async def _take(self, has_waited: bool, job: Enqueue, deliveries: int) -> bool:
        mode = self._mode()
        if mode is None or (has_waited and mode != "wait"):
            return False  # The node took another job during the wait.
        if self._reconciler.revision_of(job.name) < job.revision:
            await self._member.rows.find_job(job.name)
            if not self._reconciler.may_assign(self._member.now_ms()):
                return False
        actions = self._reconciler.queue.take(job, deliveries, self._member.now_ms())
        for action in actions or ():
            self._execute(action)
        return actions is not None
