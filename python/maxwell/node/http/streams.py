"""Streams process logs and events to HTTP clients, with backpressure."""

from __future__ import annotations

import asyncio
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING, Final, Self

from maxwell.records.api.log_reader import LogFormat, LogReader
from maxwell.records.log_files import STDERR, STDOUT

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator
    from pathlib import Path

    from maxwell.node.http.engine_client import EventQueue, ProcessWatch

STREAMS: Final = {"stdout": STDOUT, "stderr": STDERR}
DELAY_PER_FOLLOWER_S: Final = 0.001
"""Delay between log reads, multiplied by the number of followers."""


class LogFollowThrottle:
    """Throttles clients that follow logs. The more clients, the less often each one reads.

    Otherwise line-buffered output would cost one event-loop iteration per line and follower.
    """

    def __init__(self) -> None:
        self._count = 0

    def __enter__(self) -> Self:
        self._count += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._count -= 1

    async def wait(self) -> None:
        """Sleeps in proportion to the number of followers."""
        await asyncio.sleep(self._count * DELAY_PER_FOLLOWER_S)


async def read_log(
    watch: ProcessWatch,
    path: Path,
    log_format: LogFormat,
    *,
    start: int = 0,
    throttle: LogFollowThrottle | None = None,
) -> AsyncGenerator[bytes]:
    """Yields a process's log from byte offset `start`. A missing file counts as empty.

    If `throttle` is given, follows the log under that throttle until the process exits.

    Raises:
        NodeError: MX2000 if the engine stops first.
    """
    with (
        nullcontext() if throttle is None else throttle,
        closing(LogReader(path, log_format, start)) as reader,
    ):
        while True:
            # All output is in the log before the exit event is sent.
            has_ended = watch.has_ended
            while (data := reader.read()) is not None:
                if data:
                    yield data
                await asyncio.sleep(0)  # A fast writer must not starve other requests.
            if has_ended or throttle is None:
                return
            await throttle.wait()
            await watch.wait_for_update()


async def read_feed(feed: EventQueue) -> AsyncIterator[bytes]:
    """Yields batches of event lines until the feed ends."""
    while lines := await feed.take():
        yield lines
