"""Validates a layer from a guest, before any general tar reader sees it.

Only the agent's own form passes. It has no sparse files, implied directories or paths through
symlinks, so unpacking it stays inside the tree and needs no more space than is reported.
"""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.util.file_trees.archive.directory_walk import PATH_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from typing import BinaryIO

FILES_MAX: Final = 1_000_000
DEPTH_MAX: Final = 256
_NAMES_BYTES_MAX: Final = 128 << 20
_BLOCK_BYTES: Final = 512
_DISK_BLOCK_BYTES: Final = 4096
_GNU_MAGIC: Final = b"ustar  \0"
_FILE, _HARD_LINK, _SYMLINK, _DIRECTORY, _LONG_NAME, _LONG_LINK = b"0125LK"


def check_layer(path: Path) -> int:
    """Returns the disk space that a layer needs when unpacked; raises MX2104 if it is invalid."""
    kinds, names_bytes, disk_bytes = {b".": _DIRECTORY}, 0, 0
    with path.open("rb") as file:
        for kind, name, target, size in _entries(file):
            parent, _, last = name.rpartition(b"/")
            if kinds.get(parent) != _DIRECTORY or last in {b"", b".", b".."} or name in kinds:
                raise _invalid(f"{name[:200]!r} is out of place")
            if last.startswith(b".wh.") and (kind != _FILE or last[4:] in {b"", b".", b".."}):
                raise _invalid(f"{name[:200]!r} is an invalid deletion")
            if kind == _HARD_LINK and kinds.get(target) != _FILE:
                raise _invalid(f"{name[:200]!r} is an invalid hard link")
            kinds[name] = kind
            names_bytes += len(name) + len(target)
            disk_bytes += size + _DISK_BLOCK_BYTES
            if len(kinds) > FILES_MAX or names_bytes > _NAMES_BYTES_MAX:
                raise _invalid(f"more than {FILES_MAX:,} files, or too many long names")
            if name.count(b"/") > DEPTH_MAX:
                raise _invalid(f"directories are nested more than {DEPTH_MAX} deep")
    return disk_bytes


def _entries(file: BinaryIO) -> Iterator[tuple[int, bytes, bytes, int]]:
    """Yields the type, name, link target and size of each entry."""
    long: dict[int, bytes] = {}
    while (header := file.read(_BLOCK_BYTES)) != bytes(_BLOCK_BYTES):
        # A reader could take any other start for the signature of a compressed file.
        if len(header) < _BLOCK_BYTES or not header.startswith((b"./", b"@LongLink\0")):
            raise _invalid("the data is incomplete or malformed")
        checksum = sum(header[:148]) + sum(b" " * 8) + sum(header[156:])
        if header[257:265] != _GNU_MAGIC or _octal(header[148:156]) != checksum:
            raise _invalid("a header is malformed")
        kind, size = header[156], _octal(header[124:136])
        end = file.tell() + size + -size % _BLOCK_BYTES
        if kind in {_LONG_NAME, _LONG_LINK} and 1 < size <= PATH_BYTES_MAX and kind not in long:
            long[kind] = _text(file.read(size))
        elif kind == _FILE or (kind in {_HARD_LINK, _SYMLINK, _DIRECTORY} and not size):
            name = long.pop(_LONG_NAME, _text(header[:100]))
            yield kind, name, long.pop(_LONG_LINK, _text(header[157:257])), size
        else:
            raise _invalid("an entry has an unsupported type or too long a name")
        file.seek(end)
    if long or file.read(_BLOCK_BYTES) != header or file.tell() != file.seek(0, os.SEEK_END):
        raise _invalid("the data does not end properly")


def _text(field: bytes) -> bytes:
    return field.partition(b"\0")[0]


def _octal(field: bytes) -> int:
    if (match := re.fullmatch(rb"([0-7]+)[\0 ]*", field)) is None:
        raise _invalid("a file has 8 GiB or more, or a header is malformed")
    return int(match[1], 8)


def _invalid(reason: str) -> VmError:
    return VmError(f"cannot save the sandbox's files: {reason}", code="MX2104")
