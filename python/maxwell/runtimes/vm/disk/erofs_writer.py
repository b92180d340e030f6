"""Writes an uncompressed EROFS file system, entry by entry.

`mkfs.erofs` takes only a whole directory and opens files by path, so it can neither apply the rules
for shares nor survive a file that changes. Linux defines the format in `fs/erofs/erofs_fs.h`. The
superblock is followed by the files' data, then the directories, then the inodes.
"""

from __future__ import annotations

import stat
import struct
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_BLOCK_BITS: Final = 12
BLOCK_BYTES: Final = 1 << _BLOCK_BITS
_MAGIC: Final = 0xE0F5E1E2
_SUPERBLOCK_OFFSET: Final = 1_024
_SUPERBLOCK: Final = struct.Struct("<I8xBxHQ12xII")
"""Magic number, block size, root inode, numbers of inodes and blocks, and first inode block."""
INODE: Final = struct.Struct("<H2xH2xQIIIIqII16x")
"""Format, mode, size, first block, number, user, group, time in s and ns, and link count."""
EXTENDED_PLAIN: Final = 1
_SLOT_BYTES: Final = 32
"""An inode's number is its offset in these units."""
_ENTRY: Final = struct.Struct("<QHBx")
"""Inode, offset of the name in the block, and type."""
_TYPES: Final = {stat.S_IFREG: 1, stat.S_IFDIR: 2, stat.S_IFIFO: 5, stat.S_IFLNK: 7}


class Entry(NamedTuple):
    """A name in a directory."""

    name: bytes
    inode: int
    kind: int


class _Directory(NamedTuple):
    inode: int
    mode: int
    mtime_ns: int
    entries: list[Entry]


class ErofsWriter:
    """Fills an empty file. A directory must be added before its content.

    `owner` is the user and group of all entries.
    """

    def __init__(self, file: BinaryIO, owner: tuple[int, int]) -> None:
        self._file = file
        self._owner = owner
        self._next_block = 1
        self._inodes = bytearray(INODE.size)  # `readdir` skips an entry with inode 0.
        self._root = self._allocate_inode()
        self._directories = {b"": _new_directory(self._root, self._root, stat.S_IFDIR | 0o755, 0)}

    def add(self, path: bytes, mode: int, mtime_ns: int, content: Iterable[bytes] = ()) -> None:
        """Adds a directory, file or symlink. If `content` raises, the entry is left out."""
        parent_path, _, name = path.rpartition(b"/")
        parent, kind = self._directories[parent_path], stat.S_IFMT(mode)
        inode, mode = self._allocate_inode(), kind | mode & 0o777
        if kind == stat.S_IFDIR:
            self._directories[path] = _new_directory(inode, parent.inode, mode, mtime_ns)
        else:
            self._write_inode(inode, mode, mtime_ns, content, links=1)
        parent.entries.append(Entry(name, inode, kind))

    def finish(self) -> None:
        """Completes the file system, and leaves the file's position at its end."""
        for inode, mode, mtime_ns, entries in self._directories.values():
            links = sum(entry.kind == stat.S_IFDIR for entry in entries)
            self._write_inode(inode, mode, mtime_ns, directory_blocks(entries), links)
        first_block, size = self._write_data([bytes(self._inodes)])
        fields = (self._root, size // INODE.size, self._next_block, first_block)
        self._file.seek(_SUPERBLOCK_OFFSET)
        self._file.write(_SUPERBLOCK.pack(_MAGIC, _BLOCK_BITS, *fields))
        self._file.truncate(self._file.seek(self._next_block * BLOCK_BYTES))

    def _allocate_inode(self) -> int:
        self._inodes += bytes(INODE.size)
        return (len(self._inodes) - INODE.size) // _SLOT_BYTES

    def _write_inode(
        self, inode: int, mode: int, mtime_ns: int, content: Iterable[bytes], links: int
    ) -> None:
        block, size = self._write_data(content)
        fields = (mode, size, block, inode, *self._owner, *divmod(mtime_ns, 10**9), links)
        INODE.pack_into(self._inodes, inode * _SLOT_BYTES, EXTENDED_PLAIN, *fields)

    def _write_data(self, content: Iterable[bytes]) -> tuple[int, int]:
        """Returns the first block and the size. Chunks of zeros become holes."""
        block, size = self._next_block, 0
        try:
            for chunk in content:
                if any(chunk[:16]) or chunk != bytes(len(chunk)):
                    self._file.seek(block * BLOCK_BYTES + size)
                    self._file.write(chunk)
                size += len(chunk)
        finally:
            self._next_block += -(-size // BLOCK_BYTES)
        return block, size


def _new_directory(inode: int, parent: int, mode: int, mtime_ns: int) -> _Directory:
    entries = [Entry(b".", inode, stat.S_IFDIR), Entry(b"..", parent, stat.S_IFDIR)]
    return _Directory(inode, mode, mtime_ns, entries)


def directory_blocks(entries: list[Entry]) -> Iterator[bytes]:
    """Yields the entries in the order that the kernel's binary search needs."""
    block: list[Entry] = []
    used_bytes = 0
    for entry in sorted(entries):
        size = _ENTRY.size + len(entry.name)
        if used_bytes + size > BLOCK_BYTES:
            yield _encode_block(block).ljust(BLOCK_BYTES, b"\0")
            block, used_bytes = [], 0
        block.append(entry)
        used_bytes += size
    yield _encode_block(block)


def _encode_block(entries: list[Entry]) -> bytes:
    headers, names = bytearray(), bytearray()
    for name, inode, kind in entries:
        headers += _ENTRY.pack(inode, len(entries) * _ENTRY.size + len(names), _TYPES.get(kind, 0))
        names += name
    return bytes(headers + names)
