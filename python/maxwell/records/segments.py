"""Stores a node's audit log in segment directories named `000001`, `000002` and so on.

A segment contains `receipts.cbor`, `events.jsonl` and, once closed, `seal.cbor`. Chunks are written
at fixed offsets, so retrying a write after a crash or error is idempotent. The oldest segments are
deleted when the size or age limit is exceeded.
"""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.run_directory import EVENTS_FILE, NODE_DIR, RECEIPTS_FILE, RECORDS_DIR
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.node_clock import NodeClock

SEAL_FILE: Final = "seal.cbor"
DIGITS: Final = 6
"""Minimum number of digits in a segment's directory name."""
FILE_BYTES_MIN: Final = 4 << 10
"""Minimum disk usage counted per file."""
UNIX_TIME_MIN_NS: Final = 10**17
"""Timestamps above this are Unix times from a daemon; lower ones are relative to a run's start."""
_DELETED_SUFFIX: Final = ".gone"
DAY_NS: Final = 86_400 * NS_PER_S


class RetentionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """A retention policy. Data is deleted when either the size or the age limit is exceeded."""

    total_bytes: int = 1 << 30
    age_ns: int = 90 * DAY_NS


class LogChunk(msgspec.Struct, kw_only=True):
    """A chunk appended to an audit log segment: events and the statement that signs them.

    It is committed to the state database first, and stays there until the files are synced.
    """

    segment: int
    events_at: int  # The offsets at which it goes in the segment's two files.
    receipts_at: int
    lines: list[str] = []
    """Encoded events, one per line."""
    receipts: list[bytes] = []
    """Final process receipts awaiting a signature. Signing moves them into `item`."""
    item: bytes = b""
    """The encoded entry for the receipt file; empty until the chunk is signed."""
    seal: bytes = b""  # The content of `seal.cbor`, if the chunk closes its segment.
    previous: bytes = b""
    """SHA-256 of the preceding statement."""

    @property
    def is_signed(self) -> bool:
        """Whether the chunk is signed and therefore final."""
        return bool(self.item or self.seal)

    @property
    def size(self) -> int:
        """Approximate size in bytes."""
        return len(self.item) + sum(map(len, self.lines))


class SegmentFiles:
    """Writes audit log chunks at their offsets in the segment files.

    Args:
        directory: the records directory, created on the first write.
    """

    def __init__(self, directory: Path) -> None:
        self.directory: Final = directory
        self._open: dict[Path, int] = {}

    def write(self, chunk: LogChunk) -> None:
        """Writes a chunk. Idempotent.

        Raises:
            FileNotFoundError: the segment's earlier data was deleted.
            OSError: the write failed and may be partial.
        """
        segment_dir = self.directory / segment_name(chunk.segment)
        if chunk.receipts_at and not segment_dir.is_dir():
            raise FileNotFoundError(errno.ENOENT, "they were removed", str(segment_dir))
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        segment_dir.mkdir(mode=0o700, exist_ok=True)
        for directory in (segment_dir, self.directory):
            # New directory entries are durable only after the directory is synced.
            if directory not in self._open:
                self._open[directory] = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
        if chunk.receipts_at == 0:
            # Discard data left by an earlier, incomplete attempt to start this segment.
            self.truncate(chunk.segment, events_bytes=0, receipts_bytes=0)
        if chunk.lines:
            self._write_at(
                segment_dir / EVENTS_FILE, "".join(chunk.lines).encode(), chunk.events_at
            )
        if chunk.item:
            self._write_at(segment_dir / RECEIPTS_FILE, chunk.item, chunk.receipts_at)
        if chunk.seal:
            # Rename atomically so that readers never see a partial seal.
            temp_path = segment_dir / f"{SEAL_FILE}.new"
            self._write_at(temp_path, chunk.seal, 0)
            temp_path.replace(segment_dir / SEAL_FILE)

    def _write_at(self, path: Path, data: bytes, offset: int) -> None:
        descriptor = self._open.get(path)
        if descriptor is None:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._open[path] = descriptor
        done = 0
        while done < len(data):
            done += os.pwrite(descriptor, data[done:], offset + done)

    def truncate(self, segment: int, *, events_bytes: int, receipts_bytes: int) -> None:
        """Truncates a segment's files to the given sizes, to discard a partial write.

        Raises:
            OSError: truncation failed.
        """
        segment_dir = self.directory / segment_name(segment)
        for name, size in ((EVENTS_FILE, events_bytes), (RECEIPTS_FILE, receipts_bytes)):
            with suppress(FileNotFoundError):
                if (segment_dir / name).stat().st_size > size:
                    os.truncate(segment_dir / name, size)

    def take_open(self) -> list[int]:
        """Returns the descriptors opened since the last call. The caller must `sync` them."""
        taken = [*self._open.values()]
        self._open.clear()
        return taken

    def sync(self, descriptors: list[int]) -> None:
        """Calls fsync on each descriptor and closes it.

        Raises:
            OSError: an fsync failed, so the data may not be durable.
        """
        failed: OSError | None = None
        for descriptor in descriptors:
            try:
                os.fsync(descriptor)
            except OSError as error:
                failed = error
            os.close(descriptor)
        if failed is not None:
            raise failed


def segment_name(number: int) -> str:
    return f"{number:0{DIGITS}}"


def list_segments(directory: Path) -> list[int]:
    """Returns the numbers of the segments of a node's records, in ascending order."""
    try:
        names = os.listdir(directory)
    except OSError:
        return []
    return sorted(int(name) for name in names if name.isdecimal() and len(name) >= DIGITS)


def find_records(path: Path) -> Path | None:
    """Returns the directory that holds the segments of a node, race or batch, or None."""
    if (path / RECEIPTS_FILE).exists():
        return None
    candidates = (path / RECORDS_DIR, path, path / NODE_DIR / RECORDS_DIR)
    return next((directory for directory in candidates if list_segments(directory)), None)


def prune_segments(
    directory: Path, retention: RetentionPolicy, *, current: int, clock: NodeClock
) -> int:
    """Deletes the oldest segments to enforce the retention policy; returns the number deleted.

    Args:
        current: the first segment still being written. It and later segments are never deleted.
    """
    with suppress(OSError):
        for name in os.listdir(directory):
            if name.endswith(_DELETED_SUFFIX):
                shutil.rmtree(directory / name, ignore_errors=True)
    found = [
        (number, *_measure(directory / segment_name(number))) for number in list_segments(directory)
    ]
    total = sum(size for _, size, _ in found)
    removed = 0
    for number, size, written_ns in found:
        is_old = clock.age_s(written_ns / 1e9) > retention.age_ns / 1e9
        if number >= current or not (is_old or total > retention.total_bytes):
            break
        path = directory / segment_name(number)
        try:
            # Rename first, because a partly deleted segment would fail verification.
            path.rename(path.with_suffix(_DELETED_SUFFIX))
        except OSError:
            break
        shutil.rmtree(path.with_suffix(_DELETED_SUFFIX), ignore_errors=True)
        total -= size
        removed += 1
    return removed


def _measure(path: Path) -> tuple[int, int]:
    """Returns the disk usage and latest modification time of a directory's files."""
    size, written_ns = 0, 0
    with suppress(OSError), os.scandir(path) as entries:
        for entry in entries:
            status = entry.stat(follow_symlinks=False)
            size += max(FILE_BYTES_MIN, status.st_size)
            written_ns = max(written_ns, status.st_mtime_ns)
    return size, written_ns
