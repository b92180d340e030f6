"""The format in which the host describes the shares, and the guest agent sends their changes.

A stream is a sequence of records that ends with `END`. A record is a `HEADER`, a path and, for some
kinds, `size` bytes of payload. Paths are relative to the share of the latest `SHARE` record, and a
directory precedes its content. Unlike tar, the format can express deletions and withdraw a file
that changed while it was read, and a small file costs the emulated guest no padding.
"""

from __future__ import annotations

import os
import struct
from enum import IntEnum
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from maxwell.errors import VmError
from maxwell.util.file_trees.archive.directory_walk import DEPTH_MAX, PATH_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Generator

HEADER: Final = struct.Struct("<BHHqQ")
"""Kind, permission bits, length of the path, modification time in nanoseconds, and size."""
COMPLETE: Final = b"\1"
"""Follows a file's content. Any other byte discards the content."""
INCOMPLETE: Final = b"\0"
_TIME_NS_MAX: Final = (1 << 63) - 1
_ERRNO_MAX: Final = 4_095


class Kind(IntEnum):
    """The type of a record."""

    END = 1
    """From the host, `size` is the limit on file content in one change set."""
    SHARE = 2
    """`size` is the share's index. From the host, the path is its absolute guest path."""
    READ_ONLY_SHARE = 3
    ALIAS = 4
    """A symlink at an absolute guest path. The payload is the target."""
    DIRECTORY = 5
    FILE = 6
    SYMLINK = 7
    REPLACED = 8
    """A file that is read-only in the guest."""
    EXCLUDED = 9
    """A path that is not copied. The guest sends it if the command has created it."""
    METADATA = 10
    """A file whose mode or modification time changed, but not its content."""
    DELETED = 11
    FAILED = 12
    """An entry that the guest cannot send. `size` is the error number."""
    PENDING = 13
    """A file or symlink that this change set will deliver."""
    LISTED = 14
    """Follows the last `PENDING` record."""
    SENT = 15
    """From the host in a recovery: a path that an earlier change set has changed."""
    IGNORED = 16
    """From the host: a directory to exclude, as `/PATH`, or as `NAME` at any depth."""


_GUEST_KINDS: Final = {
    kind.value: kind
    for kind in set(Kind)
    - {Kind.READ_ONLY_SHARE, Kind.ALIAS, Kind.REPLACED, Kind.SENT, Kind.IGNORED}
}


class Record(NamedTuple):
    """A record without its payload."""

    kind: Kind
    path: str = ""
    mode: int = 0
    mtime_ns: int = 0
    size: int = 0

    def encode(self) -> bytes:
        path = os.fsencode(self.path)
        mtime_ns = max(-_TIME_NS_MAX, min(self.mtime_ns, _TIME_NS_MAX))
        return HEADER.pack(self.kind, self.mode & 0o777, len(path), mtime_ns, self.size) + path


class RecordHandler(Protocol):
    """Receives the validated records of change sets."""

    def handle(self, record: Record, target: bytes) -> None:
        """Handles a record. `target` is a symlink's payload."""

    def write_content(self, data: memoryview) -> None:
        """Handles part of the content of the latest `FILE` record."""

    def finish_file(self, *, is_complete: bool) -> None:
        """Handles the end of that content."""


class ChangeParser:
    """Parses the untrusted guest's change sets incrementally, buffering at most one path."""

    def __init__(self, handler: RecordHandler) -> None:
        self._handler = handler
        self._data = memoryview(b"")
        self._steps = self._parse()  # It yields whenever `_data` runs out, and `feed` resumes it.

    def feed(self, data: bytes) -> None:
        """Passes on everything that `data` completes. The parser is unusable after an error.

        Raises:
            VmError: MX2107 if the stream is malformed or a path leaves its share.
        """
        self._data = memoryview(data)
        next(self._steps)

    def _parse(self) -> Generator[None]:
        while True:
            header = yield from self._read(HEADER.size)
            number, mode, length, mtime_ns, size = HEADER.unpack(header)
            kind = _GUEST_KINDS.get(number)
            if kind is None:
                raise invalid_stream(f"unknown record type {number}")
            if length > PATH_BYTES_MAX:
                raise invalid_stream(f"a path of {length:,} bytes")
            path = os.fsdecode((yield from self._read(length)))
            if path or kind not in {Kind.END, Kind.SHARE, Kind.FAILED, Kind.LISTED}:
                _check_path(path)
            target = b""
            if kind == Kind.SYMLINK:
                if 0 < size <= PATH_BYTES_MAX:
                    target = yield from self._read(size)
                if not target or b"\0" in target:
                    raise invalid_stream(f"an invalid target for the symlink {path[:200]!r}")
            if kind == Kind.FAILED and size > _ERRNO_MAX:
                raise invalid_stream(f"unknown error number {size}")
            self._handler.handle(Record(kind, path, mode & 0o777, mtime_ns, size), target)
            if kind == Kind.FILE:
                while size:
                    part = yield from self._take(size)
                    size -= len(part)
                    self._handler.write_content(part)
                self._handler.finish_file(is_complete=(yield from self._read(1)) == COMPLETE)

    def _take(self, size_max: int) -> Generator[None, None, memoryview]:
        while not self._data:
            yield
        part, self._data = self._data[:size_max], self._data[size_max:]
        return part

    def _read(self, size: int) -> Generator[None, None, bytes]:
        data = b""
        while len(data) < size:
            data += yield from self._take(size - len(data))
        return data


def invalid_stream(problem: str) -> VmError:
    """Returns the error for a stream that a working guest agent never sends."""
    return VmError(
        f"rejected the files from the VM: the guest sent {problem}",
        code="MX2107",
        hint="the command may have tampered with the guest agent; review its output before use",
    )


def _check_path(path: str) -> None:
    parts = path.split("/")
    if "\0" in path or not {"", ".", ".."}.isdisjoint(parts):
        raise invalid_stream(f"a path that is not inside its directory: {path[:200]!r}")
    if len(parts) > DEPTH_MAX:
        raise invalid_stream(f"a path with more than {DEPTH_MAX} components")
