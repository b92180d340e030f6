"""Process logs: rotated files of frames that identify the stream.

A frame is a stream byte (1 for stdout, 2 for stderr, 0 for a daemon message about lost output), a
four-byte big-endian length, and the data. The engine writes the files, and the HTTP API sends the
same bytes. An empty stderr frame marks where a judge's output begins; see `api.task_outputs`.

A log has up to two segments: `PID.log` and the older `PID.log.1`. Every segment except a process's
first starts with a `LogPosition` header, which the HTTP API does not send.
"""

from __future__ import annotations

import errno
import os
import struct
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO, Final

from maxwell.records.segments import FILE_BYTES_MIN

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

LOG_BYTES_MAX: Final = 16 << 20
"""Maximum log size per process. A segment rotates once it has reached half of this."""
ATTACHED_BYTES_MAX: Final = 1 << 30
"""Maximum log size for a process whose attached client or judge needs all its output."""
HEADER_BYTES: Final = 5
STDOUT: Final = 1
STDERR: Final = 2
NOTE: Final = 0
HEADROOM_BYTES_MAX: Final = 64 << 20
HEADROOM_DIVISOR: Final = 25
"""Logs leave 4 % of the disk free, up to `HEADROOM_BYTES_MAX`. ext4 itself withholds up to 2 %."""
_READ_BYTES: Final = 1 << 20
_SUFFIX: Final = ".log"
_ROTATED_SUFFIX: Final = ".1"
_POSITION_MARKER: Final = 0xFF
_POSITION: Final = struct.Struct(">B6Q")


def frame(stream: int, data: bytes) -> bytes:
    """Encodes a log frame."""
    return bytes((stream,)) + len(data).to_bytes(4, "big") + data


class FrameDecoder:
    """An incremental decoder for log frames."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    @property
    def pending_bytes(self) -> int:
        """The size of the frame that has begun, after `feed` has yielded the complete ones."""
        return len(self._buffer)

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


def segment_frames(segment: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yields `(stream, content)` for each complete frame in the rest of a file."""
    decoder = FrameDecoder()
    while data := segment.read(_READ_BYTES):
        yield from decoder.feed(data)


class LogPosition:
    """A position in a log, as the number of data bytes and frames that precede it per stream."""

    def __init__(self) -> None:
        self.bytes = [0, 0, 0]
        self.frames = [0, 0, 0]

    @property
    def size(self) -> int:
        """The total size in bytes of all frames before this position, including frame headers."""
        return sum(self.bytes) + HEADER_BYTES * sum(self.frames)

    def header(self) -> bytes:
        """Encodes the header of a segment that starts at this position."""
        return _POSITION.pack(_POSITION_MARKER, *self.bytes, *self.frames) if self.size else b""

    @classmethod
    def read(cls, segment: BinaryIO) -> LogPosition | None:
        """Consumes a segment's header and returns its position; None if it is not written yet."""
        position, data = cls(), segment.read(_POSITION.size)
        if data and data[0] != _POSITION_MARKER:
            segment.seek(0)
            return position
        if len(data) < _POSITION.size:
            return None
        _, *counts = _POSITION.unpack(data)
        position.bytes, position.frames = counts[:3], counts[3:]
        return position


class LogWriter:
    """Writes, measures and deletes process logs.

    Args:
        directory: the log directory; created if missing.
        bytes_max: maximum log size of a process without an attached client.

    Attributes:
        write_errors: the error message of each process whose latest write failed.
    """

    def __init__(self, directory: Path, *, bytes_max: int = LOG_BYTES_MAX) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        self._directory = directory
        self._lengths: dict[int, int] = {}
        """The size of each log's current segment."""
        self._positions: dict[int, LogPosition] = {}
        self._bytes_max = bytes_max
        self._attached: set[int] = set()
        self.write_errors: dict[int, str] = {}

    def attach(self, pid: int) -> None:
        """Raises a process's log size limit to `ATTACHED_BYTES_MAX`."""
        self._attached.add(pid)

    def continue_log(self, old_pid: int, pid: int) -> None:
        """Makes the log of an earlier boot's process the beginning of a new process's log."""
        old, new = log_path(self._directory, old_pid), log_path(self._directory, pid)
        with suppress(OSError), old.open("rb") as segment:
            position = LogPosition.read(segment) or LogPosition()
            for stream, content in segment_frames(segment):
                if stream > STDERR:
                    return  # The log is damaged.
                position.bytes[stream] += len(content)
                position.frames[stream] += 1
            old.rename(new)
            self._positions[pid], self._lengths[pid] = position, segment.tell()
            rotated_path(old).rename(rotated_path(new))

    def read(self, pid: int) -> Iterator[bytes]:
        """Yields the frames of each readable segment of a log, oldest first."""
        for path in self._segments(pid):
            with suppress(OSError), open(path, "rb") as segment:
                LogPosition.read(segment)
                yield segment.read()

    def begin_with(self, pid: int, source: Path) -> None:
        """Makes a copy of another log the beginning of a process's log, or leaves it a note."""
        from shutil import copyfile

        self.delete(pid)
        target = self.path(pid)
        try:
            for old, new in ((rotated_path(source), rotated_path(target)), (source, target)):
                if old.exists():
                    new.touch(0o600)
                    with new.open("rb") as empty:
                        _check_headroom(empty.fileno(), old.stat().st_size)
                    copyfile(old, new)
        except OSError as error:
            self.delete(pid)
            self.write_errors[pid] = f"failed to copy the earlier log: {error.strerror}"
        else:
            self.continue_log(pid, pid)

    def has_begun(self, pid: int) -> bool:
        """Returns whether anything was logged for a running process, or failed to be."""
        return pid in self._positions

    def has_stderr(self, pid: int) -> bool:
        """Returns whether a running process's log has had a frame of stderr."""
        position = self._positions.get(pid)
        return position is not None and position.frames[STDERR] > 0

    def size(self, pid: int) -> int:
        """Returns the total bytes logged so far for a running process."""
        position = self._positions.get(pid)
        return 0 if position is None else position.size

    def stdout_bytes(self, pid: int) -> int:
        """Returns how much standard output has been logged for a running process."""
        position = self._positions.get(pid)
        return 0 if position is None else position.bytes[STDOUT]

    def path(self, pid: int) -> Path:
        return log_path(self._directory, pid)

    def write(self, pid: int, stream: int, *contents: bytes) -> int | None:
        """Appends frames and returns the total bytes logged so far, or None if the write failed."""
        if (position := self._positions.get(pid)) is None:
            position = self._positions[pid] = LogPosition()
        parts = [(stream, data) for data in contents]
        if pid in self.write_errors:
            parts.insert(0, (NOTE, f"{self.write_errors[pid]}\n".encode()))
        encoded = b"".join(frame(*part) for part in parts)
        rotated, path = self._segments(pid)
        try:
            self._rotate_if_full(pid, path, rotated)
            length = self._lengths.get(pid, 0)
            if not length:
                encoded = position.header() + encoded
            self._append(path, length, encoded, is_note=stream == NOTE)
        except OSError as error:
            # A full disk or a deleted directory must not stop the process.
            self.write_errors[pid] = f"failed to write process output to the log: {error.strerror}"
            return None
        self.write_errors.pop(pid, None)
        self._lengths[pid] = length + len(encoded)
        for source, content in parts:
            position.bytes[source] += len(content)
            position.frames[source] += 1
        return position.size

    def write_late(self, pid: int, stream: int, contents: Iterable[bytes]) -> None:
        """Appends frames to a log that an earlier boot has begun, unless it is damaged.

        A frame that the log already has is not repeated, because a log is part of no commit.
        """
        logged = b"".join(self.read(pid))
        missing = [content for content in contents if content not in logged]
        has_exited = not self.has_begun(pid)
        if has_exited:
            self.continue_log(pid, pid)
        if missing and self.has_begun(pid):
            self.write(pid, stream, *missing)
        if has_exited:
            self.forget(pid)

    def _rotate_if_full(self, pid: int, path: str, rotated: str) -> None:
        limit = ATTACHED_BYTES_MAX if pid in self._attached else self._bytes_max
        if self._lengths.get(pid, 0) >= limit // 2 + _POSITION.size:
            with suppress(FileNotFoundError):
                os.replace(path, rotated)
            self._lengths[pid] = 0

    @staticmethod
    def _append(path: str, length: int, encoded: bytes, *, is_note: bool) -> None:
        """Appends all bytes or none, because a partial frame would corrupt later frames."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        flags |= os.O_NOFOLLOW | os.O_NONBLOCK  # A job may be able to write to a run's directory.
        descriptor = os.open(path, flags, 0o600)
        try:
            _check_headroom(descriptor, len(encoded), is_note=is_note)
            if os.write(descriptor, encoded) < len(encoded):
                os.ftruncate(descriptor, length)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        finally:
            os.close(descriptor)

    def forget(self, pid: int) -> None:
        """Drops the in-memory state of an exited process."""
        self.write_errors.pop(pid, None)
        self._attached.discard(pid)
        self._lengths.pop(pid, None)
        self._positions.pop(pid, None)

    def disk_bytes(self, pid: int) -> int:
        """Returns the disk space of a process's log; 0 if it has none."""
        size = 0
        for segment in self._segments(pid):
            with suppress(OSError):
                size += max(FILE_BYTES_MIN, os.lstat(segment).st_size)
        return size

    def delete(self, pid: int) -> None:
        """Deletes a process's log, if it has one."""
        for segment in self._segments(pid):
            with suppress(OSError):
                os.unlink(segment)

    def files(self) -> Iterator[tuple[int, os.DirEntry[str]]]:
        """Yields each log's PID and newest segment."""
        with suppress(FileNotFoundError), os.scandir(self._directory) as entries:
            for entry in entries:
                name = entry.name.removesuffix(_ROTATED_SUFFIX)
                number = name.removesuffix(_SUFFIX)
                is_log = number != name and number.isdecimal()
                if is_log and (name == entry.name or not (self._directory / name).exists()):
                    yield int(number), entry

    def _segments(self, pid: int) -> tuple[str, str]:
        path = f"{self._directory}/{pid}{_SUFFIX}"  # `Path` would cost more than the system calls.
        return path + _ROTATED_SUFFIX, path


def _check_headroom(descriptor: int, size: int, *, is_note: bool = False) -> None:
    """Raises `OSError` (ENOSPC) if a write would take the space kept for the state database.

    Notes, which say that the disk is full, may take half of it.
    """
    disk = os.fstatvfs(descriptor)
    # Count reserved blocks as free: in the node image, the daemon can use them.
    headroom = min(HEADROOM_BYTES_MAX, disk.f_blocks * disk.f_frsize // HEADROOM_DIVISOR)
    if is_note:
        headroom //= 2
    if headroom and disk.f_bfree * disk.f_frsize - size < headroom:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def rotated_path(path: Path) -> Path:
    """Returns the path of a log's older segment."""
    return path.with_name(path.name + _ROTATED_SUFFIX)


def log_path(directory: Path, pid: int) -> Path:
    return directory / f"{pid}{_SUFFIX}"
