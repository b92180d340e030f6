"""Process logs: one file per process, with frames that identify the stream.

A frame is a stream byte (1 for stdout, 2 for stderr, 0 for a daemon message about lost output), a
four-byte big-endian length, and the data. The engine writes the files, and the HTTP API sends the
same bytes.
"""

from __future__ import annotations

import errno
import os
import time
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.records.segments import FILE_BYTES_MIN, RetentionPolicy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

LOG_BYTES_MAX: Final = 16 << 20
"""Maximum log size per process."""
ATTACHED_BYTES_MAX: Final = 1 << 30
"""Maximum log size for a process with an attached client, which needs all its output."""
HEADER_BYTES: Final = 5
STDOUT: Final = 1
STDERR: Final = 2
NOTE: Final = 0
LOGS_MAX: Final = 10_000
"""Maximum number of retained logs of exited processes."""
_SUFFIX: Final = ".log"


def frame(stream: int, data: bytes) -> bytes:
    """Encodes a log frame."""
    return bytes((stream,)) + len(data).to_bytes(4, "big") + data


class FrameDecoder:
    """An incremental decoder for log frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yields `(stream, content)` for each frame that `data` completes."""
        self._buffer += data
        start = 0
        while len(self._buffer) - start >= HEADER_BYTES:
            head = start + HEADER_BYTES
            end = head + int.from_bytes(self._buffer[start + 1 : head], "big")
            if len(self._buffer) < end:
                break
            yield self._buffer[start], bytes(self._buffer[head:end])
            start = end
        del self._buffer[:start]


class LogWriter:
    """Writes process logs and enforces their retention policy.

    Logs of exited processes survive daemon restarts until they exceed the size, age or count limit.

    Args:
        directory: the log directory; created if missing.
        retention: retention policy for the logs of exited processes.
        now: returns Unix time in seconds.

    Attributes:
        write_errors: the error message of each process whose latest write failed.
    """

    def __init__(
        self,
        directory: Path,
        retention: RetentionPolicy | None = None,
        *,
        now: Callable[[], float] = time.time,
    ) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self._directory = directory
        self._retention = retention or RetentionPolicy()
        self._now = now
        self._lengths: dict[int, int] = {}
        self._attached: set[int] = set()
        self.write_errors: dict[int, str] = {}
        existing = sorted(_logs_in(directory))
        self._ended = deque((pid, size, written_s) for written_s, pid, size in existing)
        """PID, size and last write time of each finished log, oldest first."""
        self._ended_bytes = sum(max(size, FILE_BYTES_MIN) for _, size, _ in self._ended)
        self._sweep()

    def attach(self, pid: int) -> None:
        """Raises a process's log size limit to `ATTACHED_BYTES_MAX`."""
        self._attached.add(pid)

    def write(self, pid: int, stream: int, data: bytes) -> int | None:
        """Appends output and returns the log's new size, or None if nothing was written."""
        length = self._lengths.get(pid, 0)
        limit = ATTACHED_BYTES_MAX if pid in self._attached else LOG_BYTES_MAX
        if length >= limit:
            return None
        encoded = frame(stream, data)
        if pid in self.write_errors:
            encoded = frame(NOTE, f"{self.write_errors[pid]}\n".encode()) + encoded
        is_full = length + len(encoded) > limit
        if is_full:
            encoded = frame(
                NOTE, f"output truncated: the log exceeded {limit >> 20:,} MiB\n".encode()
            )
        try:
            self._append(log_path(self._directory, pid), length, encoded)
        except OSError as error:
            # A full disk or a deleted directory must not stop the process.
            self.write_errors[pid] = f"some of what it printed is lost: {error.strerror}"
            return None
        self.write_errors.pop(pid, None)
        self._lengths[pid] = limit if is_full else length + len(encoded)
        return length + len(encoded)

    @staticmethod
    def _append(path: Path, length: int, encoded: bytes) -> None:
        """Appends all bytes or none, because a partial frame would corrupt later frames."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        descriptor = os.open(path, flags, 0o600)
        try:
            if os.write(descriptor, encoded) < len(encoded):
                os.ftruncate(descriptor, length)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        finally:
            os.close(descriptor)

    def end(self, pid: int) -> None:
        """Makes an exited process's log subject to the retention policy."""
        size = self._lengths.get(pid)
        if size is not None:
            self._ended.append((pid, size, self._now()))
            self._ended_bytes += max(size, FILE_BYTES_MIN)
            self._sweep()

    def forget(self, pid: int) -> None:
        """Drops the in-memory state of an exited process."""
        self.write_errors.pop(pid, None)
        self._attached.discard(pid)
        self._lengths.pop(pid, None)

    def _sweep(self) -> None:
        """Deletes the oldest logs until the retention limits are met."""
        oldest_s = self._now() - self._retention.age_ns / 1e9
        while self._ended:
            pid, size, ended_s = self._ended[0]
            is_full = self._ended_bytes > self._retention.total_bytes or len(self._ended) > LOGS_MAX
            if not is_full and ended_s >= oldest_s:
                return
            self._ended.popleft()
            self._ended_bytes -= max(size, FILE_BYTES_MIN)
            with suppress(OSError):
                log_path(self._directory, pid).unlink()


def _logs_in(directory: Path) -> Iterator[tuple[float, int, int]]:
    """Yields the modification time, PID and size of each log."""
    with os.scandir(directory) as entries:
        for entry in entries:
            number, suffix = os.path.splitext(entry.name)
            if suffix == _SUFFIX and number.isdecimal():
                status = entry.stat(follow_symlinks=False)
                yield status.st_mtime, int(number), status.st_size


def log_path(directory: Path, pid: int) -> Path:
    return directory / f"{pid}{_SUFFIX}"
