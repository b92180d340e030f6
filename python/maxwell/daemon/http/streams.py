"""Streams process logs and events to HTTP clients, with backpressure."""

from __future__ import annotations

import asyncio
import os
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final, Self

from maxwell.api.log_files import STDERR, STDOUT, FrameDecoder, frame

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from maxwell.daemon.http.engine_client import EventQueue, ProcessWatch

READ_BYTES: Final = 64 << 10
STREAMS: Final = {"stdout": STDOUT, "stderr": STDERR}
DELAY_PER_FOLLOWER_S: Final = 0.001
"""Delay between log reads, multiplied by the number of followers."""


class LogFollowThrottle:
    """Throttles log followers, so that more followers read in larger batches.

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
    watch: ProcessWatch, path: Path, *, start: int = 0, throttle: LogFollowThrottle | None = None
) -> AsyncIterator[bytes]:
    """Yields a process's log from byte offset `start`. A missing file counts as empty.

    If `throttle` is given, follows the log under that throttle until the process exits.

    Raises:
        NodeError: MX2000 if the engine stops first.
    """
    with nullcontext() if throttle is None else throttle:
        while True:
            # All output is in the log before the exit event is sent.
            has_ended = watch.has_ended
            while data := _read(path, start):
                start += len(data)
                yield data
            if has_ended or throttle is None:
                return
            await throttle.wait()
            await watch.wait_for_update()


async def filter_log(
    chunks: AsyncIterator[bytes], *, stream: int | None, as_text: bool, start: int = 0
) -> AsyncIterator[bytes]:
    """Filters a framed log.

    Args:
        chunks: the log's bytes.
        stream: the stream to select; None selects all.
        as_text: whether to strip frame headers.
        start: number of bytes of filtered output to skip.
    """
    frames = FrameDecoder()
    async for chunk in chunks:
        data = b"".join(
            content if as_text else frame(source, content)
            for source, content in frames.feed(chunk)
            if stream in (None, source)
        )
        skipped = min(start, len(data))
        start -= skipped
        if len(data) > skipped:
            yield data[skipped:]


async def read_feed(feed: EventQueue) -> AsyncIterator[bytes]:
    """Yields batches of event lines until the feed ends."""
    while lines := await feed.take():
        yield lines


def _read(path: Path, start: int) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return b""  # No output yet, or the log was deleted.
    try:
        return os.pread(descriptor, READ_BYTES, start)
    finally:
        os.close(descriptor)
