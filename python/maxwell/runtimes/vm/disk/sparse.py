"""Copies and streams sparse files at a cost that depends only on their data.

A packed file is the sequence of its non-zero blocks, each after its offset. It does not depend on
where a file system has put the holes, so it has a stable digest.
"""

from __future__ import annotations

import errno
import os
import struct
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from maxwell.util.fdio import data_extents

if TYPE_CHECKING:
    from collections.abc import Generator

BLOCK_BYTES: Final = 64 << 10
_OFFSET: Final = struct.Struct("<Q")
RECORD_BYTES: Final = _OFFSET.size + BLOCK_BYTES
_ZEROS: Final = bytes(BLOCK_BYTES)


def create_private(path: Path) -> BinaryIO:
    """Creates a file for its owner alone. Other links to an earlier file keep their content."""
    path.unlink(missing_ok=True)
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


def pack(path: Path) -> Generator[bytes]:
    """Yields the records of a file."""
    with path.open("rb", buffering=0) as file:
        offset = 0
        for start, end in data_extents(file.fileno(), 0, os.fstat(file.fileno()).st_size):
            offset = max(offset, start // BLOCK_BYTES * BLOCK_BYTES)
            while offset < end:
                block = os.pread(file.fileno(), BLOCK_BYTES, offset).ljust(BLOCK_BYTES, b"\0")
                if block != _ZEROS:
                    yield _OFFSET.pack(offset) + block
                offset += BLOCK_BYTES


class Unpacker:
    """Writes packed data to an empty file. Methods raise OSError, also for invalid data."""

    def __init__(self, file: BinaryIO, size_bytes: int) -> None:
        self._file = file
        self._size_bytes = size_bytes
        self._buffer = bytearray()

    def feed(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= RECORD_BYTES:
            (offset,) = _OFFSET.unpack_from(self._buffer)
            if offset % BLOCK_BYTES or offset >= self._size_bytes:
                raise OSError(errno.EINVAL, f"a disk block has the invalid offset {offset}")
            self._file.seek(offset)
            self._file.write(self._buffer[_OFFSET.size : RECORD_BYTES])
            del self._buffer[:RECORD_BYTES]

    def finish(self) -> None:
        if self._buffer:
            raise OSError(errno.EINVAL, "the last disk block is incomplete")
        self._file.truncate(self._size_bytes)


def link_or_copy(source: Path, target: Path) -> None:
    """Replaces `target` atomically with a hard link, or else with a synced copy."""
    draft = target.with_name(f".draft-{os.urandom(8).hex()}")
    try:
        try:
            os.link(source, draft)
        except OSError:
            with create_private(draft) as file, source.open("rb") as original:
                unpacker = Unpacker(file, os.fstat(original.fileno()).st_size)
                # The name may be given to another file in the meantime.
                for record in pack(Path(f"/proc/self/fd/{original.fileno()}")):
                    unpacker.feed(record)
                unpacker.finish()
                os.fsync(file.fileno())
        draft.replace(target)
    finally:
        draft.unlink(missing_ok=True)
