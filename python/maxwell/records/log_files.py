"""Process logs: rotated files of frames that identify the stream.

A frame is a stream byte (1 for stdout, 2 for stderr, 0 for a daemon message about lost output), a
four-byte big-endian length, and the data. The engine writes the files, and the HTTP API sends the
same bytes. An empty stderr frame marks where a judge's output begins; see
`records.api.task_outputs`.

A log has up to two segments: `PID.log` and the older `PID.log.1`. Every segment except a process's
first starts with a `LogPosition` header, which the HTTP API does not send. A small log of an exited
process may have moved into a pack (`log_packs`), but is still known by the path of its file.
"""

from __future__ import annotations

import errno
import os
import struct
from contextlib import suppress
from heapq import nsmallest
from io import BytesIO
from typing import TYPE_CHECKING, BinaryIO, Final

from maxwell.records.log_packs import GROUP_SIZE, PACKED_BYTES_MAX, LogPacks
from maxwell.util.durability import sync_path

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
_PACKED_AT_ONCE_MAX: Final = 3 * GROUP_SIZE
"""Outpaces the exits, and bounds the engine's pause when it has a backlog."""
_READ_BYTES: Final = 1 << 20
_SUFFIX: Final = ".log"
_ROTATED_SUFFIX: Final = ".1"
_APPEND_FLAGS: Final = (
    os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
)
"""A job may be able to write to a run's directory."""
_POSITION_MARKER: Final = 0xFF
_POSITION: Final = struct.Struct(">B6Q")


def frame(stream: int, data: bytes) -> bytes:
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
        self.bytes = [0, 0, 0]  # Both lists are indexed by `NOTE`, `STDOUT` and `STDERR`.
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
    """Writes, measures, packs and deletes process logs.

    A log `has_begun` from its first `write` or `continue_log` until `forget`, at its process's
    exit. Once that exit is durable, `finish` lets a later `pack` move the log into a pack.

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
        self._positions: dict[int, LogPosition] = {}  # The end of each log, over all its segments.
        self._bytes_max = bytes_max
        self._attached: set[int] = set()
        self._packs = LogPacks(directory)
        self._finished: set[int] = set()
        """The logs that wait to be packed."""
        self.write_errors: dict[int, str] = {}

    def attach(self, pid: int) -> None:
        """Raises a process's log size limit to `ATTACHED_BYTES_MAX`."""
        self._attached.add(pid)

    def continue_log(self, old_pid: int, pid: int) -> None:
        """Makes the log of an earlier boot's process the beginning of a new process's log."""
        old, new = log_path(self._directory, old_pid), log_path(self._directory, pid)
        with suppress(OSError):
            self._unpack(old_pid)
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
        with suppress(OSError):
            for segment in open_segments(self.path(pid)):
                LogPosition.read(segment)
                yield segment.read()

    def begin_with(self, pid: int, source: Path) -> None:
        """Makes a copy of another log the beginning of a process's log, or leaves it a note."""
        from shutil import copyfileobj

        self.delete(pid)
        target = self.path(pid)
        try:
            for segment in open_segments(source):
                with suppress(FileNotFoundError):
                    target.rename(rotated_path(target))
                with open(os.open(target, _APPEND_FLAGS, 0o600), "ab") as copy:
                    _check_headroom(copy.fileno(), segment.seek(0, os.SEEK_END))
                    segment.seek(0)
                    copyfileobj(segment, copy)
        except OSError as error:
            self.delete(pid)
            self.write_errors[pid] = f"failed to copy the earlier log: {error.strerror}"
        else:
            self.continue_log(pid, pid)  # With one PID, this only reads the log's end from disk.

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
        descriptor = os.open(path, _APPEND_FLAGS, 0o600)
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
        """Returns the disk space of a process's log, once it is packed; 0 if it has none."""
        size = self._file_bytes(pid)
        with suppress(OSError):
            return size or self._packs.size(pid)
        return 0

    def _file_bytes(self, pid: int) -> int:
        size = 0
        for segment in self._segments(pid):
            with suppress(OSError):
                size += max(1, os.lstat(segment).st_size)
        return size

    def finish(self, pid: int) -> None:
        """Lets `pack` take the log of a process whose exit is durable."""
        self._finished.add(pid)

    def pack(self) -> None:
        """Moves a group of finished logs into packs, if there is one. Others keep their files."""
        if len(self._finished) < GROUP_SIZE:
            return
        logs: dict[int, bytes] = {}
        for pid in nsmallest(_PACKED_AT_ONCE_MAX, self._finished):
            self._finished.remove(pid)
            with suppress(OSError):
                if not self.has_begun(pid) and (log := self._read_small_file(pid)):
                    logs[pid] = log
        with suppress(OSError):  # The next boot tries again.
            self._packs.add(logs)
            for pid in logs:
                os.unlink(self._segments(pid)[1])

    def _read_small_file(self, pid: int) -> bytes:
        """Returns a log that fits in a pack, or else nothing."""
        rotated, path = self._segments(pid)
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            size = os.fstat(descriptor).st_size
            if size > PACKED_BYTES_MAX or os.access(rotated, os.F_OK):
                return b""
            log = os.read(descriptor, size)
        finally:
            os.close(descriptor)
        return log if len(log) == size else b""

    def _unpack(self, pid: int) -> None:
        """Gives a packed log its own file again, so that it can grow."""
        if not self._file_bytes(pid) and (log := self._packs.read(pid)):
            partial = self._directory / f".new{_SUFFIX}"
            partial.unlink(missing_ok=True)
            self._append(str(partial), 0, log, is_note=False)
            sync_path(partial)
            partial.replace(self.path(pid))
            sync_path(self._directory)
        self._packs.remove(pid)

    def delete(self, pid: int) -> None:
        with suppress(OSError):
            self._packs.remove(pid)
        for segment in self._segments(pid):
            with suppress(OSError):
                os.unlink(segment)

    def packed(self) -> Iterator[tuple[int, Path]]:
        """Yields the PID and the pack of each packed log."""
        return self._packs.pids()

    def files(self) -> Iterator[tuple[int, os.DirEntry[str]]]:
        """Yields the PID and the newest segment of each log that is not packed."""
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


def open_segments(path: Path) -> Iterator[BinaryIO]:
    """Yields the segments of a log that no longer rotates, oldest first, and closes them.

    Raises:
        OSError: a segment exists, but cannot be read.
    """
    has_file = False
    for name in (f"{path}{_ROTATED_SUFFIX}", str(path)):
        if not os.access(name, os.F_OK):  # Most do not exist, and an exception takes longer.
            continue
        try:
            segment = open(name, "rb")  # noqa: SIM115 - closed below
        except FileNotFoundError:
            continue
        has_file = True
        with segment:
            yield segment
    if not has_file and (log := packed_log(path)):
        yield BytesIO(log)


def packed_log(path: Path) -> bytes:
    """Returns a log whose file is missing from its pack; empty if it is not there either."""
    directory, name = os.path.split(path)
    number = name.removesuffix(_SUFFIX)
    return LogPacks(directory).read(int(number)) if number != name and number.isdecimal() else b""


def has_log(path: Path) -> bool:
    """Returns whether a log exists and can be opened."""
    with suppress(OSError):
        return any(True for _ in open_segments(path))
    return False


def rotated_path(path: Path) -> Path:
    """Returns the path of a log's older segment."""
    return path.with_name(path.name + _ROTATED_SUFFIX)


def log_path(directory: Path, pid: int) -> Path:
    return directory / f"{pid}{_SUFFIX}"
