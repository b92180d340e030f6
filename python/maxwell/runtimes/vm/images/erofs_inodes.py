"""Reads files from an uncompressed EROFS file system, and changes their owners and modes.

The erofs-utils of Debian 12 can do neither. Linux's fs/erofs/erofs_fs.h defines the format.
"""

from __future__ import annotations

import os
import stat
import struct
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import VmError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import BinaryIO

SYMLINKS_MAX: Final = 40
"""Linux's limit for one path."""
CONTENT_BYTES_MAX: Final = 64 << 20
"""Enough for a directory with a million entries."""
_PART_BYTES: Final = 1 << 20
_SUPERBLOCK_OFFSET: Final = 1024
_SUPERBLOCK: Final = struct.Struct("<I4xIBxH24xI")
_MAGIC: Final = 0xE0F5E1E2
_HAS_CHECKSUM: Final = 1
_INODE: Final = struct.Struct("<HHH2xQI4xIIQ24x")
"""The extended form, which `write_erofs` forces."""
_INODE_SLOT_BYTES: Final = 32
_PLAIN_FORMAT, _INLINE_FORMAT = 1, 5
_ENTRY: Final = struct.Struct("<QH2x")


class Inode(NamedTuple):
    """A file's attributes, and the position of its inode and content."""

    offset: int
    is_inline: bool
    """Whether the last partial block follows the inode."""
    mode: int
    size_bytes: int
    first_block: int
    uid: int
    gid: int
    modified_unix_s: int


class Inodes:
    """The inodes of an image file. All methods raise MX2103 if it is malformed."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._size_bytes = file.seek(0, os.SEEK_END)
        superblock = self._read(_SUPERBLOCK_OFFSET, _SUPERBLOCK.size)
        magic, self._features, block_bits, root, table_block = _SUPERBLOCK.unpack(superblock)
        if magic != _MAGIC or not 9 <= block_bits <= 16:
            raise self._malformed("it has no EROFS superblock")
        self._block_bytes: int = 1 << block_bits
        self._table_offset: int = table_block << block_bits
        self.root: Final = self.inode(root)

    def inode(self, number: int) -> Inode:
        offset = self._table_offset + number * _INODE_SLOT_BYTES
        flags, xattr_count, *fields = _INODE.unpack(self._read(offset, _INODE.size))
        if xattr_count or (layout := flags & 0xF) not in {_PLAIN_FORMAT, _INLINE_FORMAT}:
            raise self._malformed(f"inode {number} has an unsupported format")
        return Inode(offset, layout == _INLINE_FORMAT, *fields)

    def content(self, inode: Inode) -> bytes:
        if inode.size_bytes > CONTENT_BYTES_MAX:
            raise self._malformed(f"a file is larger than {CONTENT_BYTES_MAX >> 20} MiB")
        return b"".join(self.parts(inode))

    def parts(self, inode: Inode) -> Iterator[bytes]:
        """Yields the content of a file of any size."""
        tail_bytes = inode.size_bytes % self._block_bytes if inode.is_inline else 0
        start = inode.first_block * self._block_bytes
        end = start + inode.size_bytes - tail_bytes
        for offset in range(start, end, _PART_BYTES):
            yield self._read(offset, min(_PART_BYTES, end - offset))
        yield self._read(inode.offset + _INODE.size, tail_bytes)

    def entries(self, directory: Inode) -> dict[str, int]:
        """Returns the inode number of each name, including `..`; nothing for other file types."""
        data = self.content(directory) if stat.S_ISDIR(directory.mode) else b""
        found: dict[str, int] = {}
        for offset in range(0, len(data), self._block_bytes):
            block = data[offset : offset + self._block_bytes]
            try:  # A block has (inode number, name offset) pairs, which end at the first name.
                table = list(_ENTRY.iter_unpack(block[: _ENTRY.unpack_from(block)[1]]))
            except struct.error:
                raise self._malformed("a directory is invalid") from None
            for (number, start), (_, end) in pairwise([*table, (0, len(block))]):
                found[os.fsdecode(block[start:end].partition(b"\0")[0])] = number
        return found

    def find(self, path: str) -> Inode | None:
        """Looks up a path, following symlinks within the image."""
        current, pending, link_count = self.root, path.split("/")[::-1], 0
        while pending:
            if (name := pending.pop()) in {"", "."}:
                continue
            if (number := self.entries(current).get(name)) is None or link_count > SYMLINKS_MAX:
                return None
            if stat.S_ISLNK((inode := self.inode(number)).mode):
                target = os.fsdecode(self.content(inode)[:4096])
                pending += target.split("/")[::-1]
                current = self.root if target.startswith("/") else current
                link_count += 1
            else:
                current = inode
        return current

    def read_file(self, path: str) -> bytes:
        """Returns the content of a regular file, or nothing if there is none."""
        inode = self.find(path)
        return self.content(inode) if inode and stat.S_ISREG(inode.mode) else b""

    def set_attributes(self, inode: Inode, *, uid: int, gid: int, mode: int) -> None:
        """Changes a file's owner and permissions in place. A symlink has no permissions."""
        mode = inode.mode if stat.S_ISLNK(inode.mode) else stat.S_IFMT(inode.mode) | mode & 0o7777
        if (uid, gid, mode) == (inode.uid, inode.gid, inode.mode):
            return
        changes = [
            (inode.offset + 4, struct.pack("<H", mode)),
            (inode.offset + 24, struct.pack("<II", uid, gid)),
        ]
        if self._features & _HAS_CHECKSUM:
            self._features &= ~_HAS_CHECKSUM
            changes.append(self._checksum_removal())
        for offset, data in changes:
            self._file.seek(offset)
            self._file.write(data)
        self._file.flush()

    def number_at(self, offset: int) -> int:
        return (offset - self._table_offset) // _INODE_SLOT_BYTES

    def superblock_changes(self, size_bytes: int) -> list[tuple[int, bytes]]:
        """Returns the offsets and data to write after the file system has changed and grown."""
        block_count = struct.pack("<I", size_bytes // self._block_bytes)
        return [self._checksum_removal(), (_SUPERBLOCK_OFFSET + 36, block_count)]

    def _checksum_removal(self) -> tuple[int, bytes]:
        """The optional checksum includes the first inodes. The image's digest covers them too."""
        return _SUPERBLOCK_OFFSET + 4, struct.pack("<II", 0, self._features & ~_HAS_CHECKSUM)

    def _read(self, offset: int, size_bytes: int) -> bytes:
        if not size_bytes:
            return b""
        if offset + size_bytes > self._size_bytes:
            raise self._malformed("it is truncated")
        self._file.seek(offset)
        return self._file.read(size_bytes)

    def _malformed(self, reason: str) -> VmError:
        return VmError(
            f"cannot read the image's file system: {reason}",
            code="MX2103",
            hint="build or import the image again",
        )
