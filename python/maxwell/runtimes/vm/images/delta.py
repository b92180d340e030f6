"""Stores an image as the blocks in which it differs from another image, its base.

A delta is a qcow2 file, which QEMU reads directly, followed by the image's trailer. The image's
digest is that of the whole file that the delta stands for, so a peer can store it without the base.

A delta with blocks has a whole image as its base. One without blocks changes only the settings of
a whole image, or of a delta with blocks. The *trailer* follows the file system, and holds those
settings. In qcow2, an *index* lists *tables*, which give each block's offset, or 0 for the base's.
"""

from __future__ import annotations

import errno
import hashlib
import io
import os
import re
import shutil
import struct
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

from maxwell.runtimes.vm.images.image_file import BLOCK_BYTES, trailer_offset
from maxwell.runtimes.vm.storage import cached_digest, vm_directory
from maxwell.util.measurement_cache import load_measurement, store_measurement

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator
    from pathlib import Path

    from _typeshed import WriteableBuffer

_HEADER: Final = struct.Struct(">8sQIIQ4xIQQI12x70s")
"""Magic number and version, offset and length of the base's name, block size, file system size,
length and offset of the index of tables, offset and length of the reference counts, base's name."""
_MAGIC: Final = b"QFI\xfb\0\0\0\2"
_NAME: Final = re.compile(rb"[0-9a-f]{64}\.erofs")
_TABLE_ENTRIES: Final = BLOCK_BYTES // 8
_TABLE: Final = struct.Struct(f">{_TABLE_ENTRIES}Q")
_CHAIN_MAX: Final = 3
_SIZE_BYTES_MAX: Final = 1 << 40


class Delta(NamedTuple):
    """The header of a delta."""

    base: Path
    """The base's file, if it is in the same directory."""
    size_bytes: int
    """The size of the file system."""
    whole_bytes: int
    """The size of the file system and the trailer."""
    table_count: int
    index_offset: int


def read_delta(path: Path) -> Delta | None:
    """Returns None for any other kind of file."""
    with path.open("rb") as file:
        header = _HEADER.unpack(file.read(_HEADER.size).ljust(_HEADER.size))
        magic, _, _, _, size_bytes, table_count, index_offset, _, _, name = header
        if magic != _MAGIC or not _NAME.fullmatch(name) or size_bytes > _SIZE_BYTES_MAX:
            return None
        whole_bytes = size_bytes + file.seek(0, os.SEEK_END) - trailer_offset(file)
    return Delta(path.with_name(name.decode()), size_bytes, whole_bytes, table_count, index_offset)


def file_system_of(path: Path) -> Path:
    """Returns the base of a stored image that changes only settings, or else the image."""
    delta = read_delta(path)
    return delta.base if delta and not delta.table_count else path


@contextmanager
def open_image(path: Path) -> Generator[BinaryIO]:
    """Yields the whole content of an image, however it is stored; raises `OSError`."""
    *deltas, whole = _chain(path)
    with ExitStack() as stack:
        content: BinaryIO = stack.enter_context(whole.open("rb"))
        for part in reversed(deltas):
            file, delta = stack.enter_context(part.open("rb")), read_delta(part)
            content = io.BufferedReader(_Reader(file, delta, content)) if delta else file
        yield content


def copy_whole(path: Path, target: Path) -> None:
    """Writes an image as a file that needs no base."""
    with open_image(path) as content, target.open("wb") as output:
        shutil.copyfileobj(content, output)


def read_digest(path: Path) -> str:
    """Returns an image's digest, reading all of its content."""
    state = hashlib.sha256()
    with open_image(path) as content:
        while data := content.read(1 << 20):
            state.update(data)
    return f"sha256:{state.hexdigest()}"


def whole_digest(path: Path) -> str:
    """Returns an image's digest, reading its files only if they have changed."""
    digests = [cached_digest(part) for part in _chain(path)]
    if len(digests) == 1:
        return digests[0]
    key = " ".join(digests)
    if (digest := load_measurement("digest", key, str)) is None:
        digest = read_digest(path)
        store_measurement("digest", key, digest)
    return digest


class DeltaWriter:
    """Fills an empty file with changes to the file system of a stored image.

    Attributes:
        size_bytes: the size of the file system so far.
    """

    def __init__(self, output: BinaryIO, image: Path, content: BinaryIO) -> None:
        self._output, self._content = output, content
        self._base = file_system_of(image)
        self._offsets: dict[int, int] = {}
        self.size_bytes = trailer_offset(content)
        # The second block has the reference counts, which only a writing QEMU would need.
        output.write(bytes(2 * BLOCK_BYTES))

    def write(self, offset: int, data: bytes) -> None:
        """Changes or extends the file system."""
        rest = memoryview(data)
        while rest:
            block, start = divmod(offset, BLOCK_BYTES)
            self._output.seek(self._own_block(block) + start)
            count = self._output.write(rest[: BLOCK_BYTES - start])
            offset, rest = offset + count, rest[count:]

    def finish(self) -> None:
        """Writes the tables and header. A base that is itself a delta is first merged in."""
        if self._offsets and (parent := read_delta(self._base)):
            with self._base.open("rb") as file:
                for block, _ in _blocks(file, parent):
                    self._own_block(block)
            self._base = parent.base
        table_count = -(-self.size_bytes // (BLOCK_BYTES * _TABLE_ENTRIES)) if self._offsets else 0
        index = [0] * table_count
        for table in sorted({block // _TABLE_ENTRIES for block in self._offsets}):
            blocks = range(table * _TABLE_ENTRIES, (table + 1) * _TABLE_ENTRIES)
            index[table] = self._append(_TABLE.pack(*(self._offsets.get(x, 0) for x in blocks)))
        index_offset = self._append(struct.pack(f">{table_count}Q", *index))
        name = self._base.name.encode()
        start = (_MAGIC, _HEADER.size - len(name), len(name), BLOCK_BYTES.bit_length() - 1)
        layout = (self.size_bytes, table_count, index_offset, BLOCK_BYTES, 1)
        self._output.seek(0)
        self._output.write(_HEADER.pack(*start, *layout, name))

    def _own_block(self, block: int) -> int:
        """Returns a block's offset in the delta, after copying it there if necessary."""
        if block not in self._offsets:
            start = self._content.seek(block * BLOCK_BYTES)
            data = self._content.read(BLOCK_BYTES) if start < self.size_bytes else b""
            self._offsets[block] = self._append(data.ljust(BLOCK_BYTES, b"\0"))
            self.size_bytes = max(self.size_bytes, start + BLOCK_BYTES)
        return self._offsets[block]

    def _append(self, data: bytes) -> int:
        offset = self._output.seek(0, os.SEEK_END)
        self._output.write(data + bytes(-len(data) % BLOCK_BYTES))
        return offset


class _Reader(io.RawIOBase):
    """The whole content of a delta."""

    def __init__(self, file: BinaryIO, delta: Delta, base: BinaryIO) -> None:
        self._file, self._delta, self._base = file, delta, base
        self._offsets = dict(_blocks(file, delta))
        self._trailer_offset = trailer_offset(file)
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = (0, self._position, self._delta.whole_bytes)[whence] + offset
        return self._position

    def readinto(self, buffer: WriteableBuffer) -> int:
        view, position = memoryview(buffer), self._position
        block, start = divmod(position, BLOCK_BYTES)
        if position >= self._delta.size_bytes:
            self._file.seek(self._trailer_offset + position - self._delta.size_bytes)
            data = self._file.read(len(view))
        elif block in self._offsets:
            self._file.seek(self._offsets[block] + start)
            data = self._file.read(min(len(view), BLOCK_BYTES - start))
        else:
            end = min(position + len(view), self._delta.size_bytes)
            starts = range(position - start, end, BLOCK_BYTES)
            end = next((x for x in starts if x // BLOCK_BYTES in self._offsets), end)
            self._base.seek(position)
            data = self._base.read(end - position)
        view[: len(data)] = data
        self._position += len(data)
        return len(data)


def _chain(path: Path) -> list[Path]:
    """Returns an image's file and its bases, each of which is beside it or in the store."""
    paths = [path]
    while delta := read_delta(paths[-1]):
        if len(paths) == _CHAIN_MAX:
            raise OSError(errno.EINVAL, "the image has too many bases", str(path))
        base = delta.base if delta.base.exists() else vm_directory() / "images" / delta.base.name
        if not base.exists():
            raise FileNotFoundError(errno.ENOENT, "its base image is missing", str(delta.base))
        paths.append(base)
    return paths


def _blocks(file: BinaryIO, delta: Delta) -> Iterator[tuple[int, int]]:
    """Yields the number and offset of each block. Damage shows as a wrong digest."""
    size_bytes = file.seek(0, os.SEEK_END)

    def entries(offset: int, count: int) -> list[tuple[int, int]]:
        if offset + 8 * count > size_bytes:
            return []
        file.seek(offset)
        offsets = struct.unpack(f">{count}Q", file.read(8 * count))
        return [(number, x) for number, x in enumerate(offsets) if 0 < x < size_bytes]

    for table, table_offset in entries(delta.index_offset, delta.table_count):
        for number, offset in entries(table_offset, _TABLE_ENTRIES):
            yield table * _TABLE_ENTRIES + number, offset
