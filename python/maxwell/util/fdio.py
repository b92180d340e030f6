"""Blocking I/O on file descriptors that may be in non-blocking mode.

O_NONBLOCK belongs to the open file description, so another program that shares a terminal or pipe
(Node.js, ssh) can set it for this process too. These functions retry on EAGAIN.
"""

from __future__ import annotations

import errno
import os
import select
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Buffer, Generator, Iterable

    from _typeshed import FileDescriptorLike


def read(descriptor: int, size: int) -> bytes:
    """Blocks until data is available and reads up to `size` bytes; empty at EOF."""
    while True:
        try:
            return os.read(descriptor, size)
        except BlockingIOError:
            wait_readable(descriptor)


def write(descriptor: int, data: Buffer) -> int:
    """Blocks until some data can be written and returns the number of bytes written."""
    while True:
        try:
            return os.write(descriptor, data)
        except BlockingIOError:
            _wait([descriptor], select.POLLOUT, None)


def write_all(descriptor: int, data: Buffer) -> None:
    """Writes all of `data`, blocking as needed."""
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[write(descriptor, rest) :]


def data_extents(descriptor: int, start: int, end: int) -> Generator[tuple[int, int]]:
    """Yields the (start, end) offsets of a file's data extents, skipping holes."""
    while start < end:
        try:
            start = os.lseek(descriptor, start, os.SEEK_DATA)
            stop = os.lseek(descriptor, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return  # Nothing but a hole is left.
        if start < end:
            yield start, min(stop, end)
        start = stop


def wait_readable(*sources: FileDescriptorLike, timeout_s: float | None = None) -> set[int]:
    """Waits until a source has data, is at EOF or has failed, and returns those descriptors.

    Unlike `select.select`, it accepts descriptors above 1,023. The result is empty on a timeout.
    """
    return _wait(sources, select.POLLIN, timeout_s)


def _wait(sources: Iterable[FileDescriptorLike], event: int, timeout_s: float | None) -> set[int]:
    poll = select.poll()
    for source in sources:
        poll.register(source, event)
    timeout_ms = None if timeout_s is None else max(0.0, timeout_s) * 1_000
    return {descriptor for descriptor, _ in poll.poll(timeout_ms)}
