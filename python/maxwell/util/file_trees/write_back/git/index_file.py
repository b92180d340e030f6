"""Validates a git index.

Git trusts the paths in its index: with an entry for `.git/hooks/post-checkout`, `git checkout .`
would write that hook and run it.
"""

from __future__ import annotations

import hashlib
import os
import struct
from typing import Final

from maxwell.util.file_trees.write_back.git.layout import fold

_HEADER: Final = struct.Struct(">4sII")
_EXTENSION: Final = struct.Struct(">4sI")
_STAT_BYTES: Final = 40
_EXTENDED: Final = 0x4000
_LENGTH_MASK: Final = 0xFFF


def clean_index(data: bytes, *, is_sha256: bool) -> bytes | None:
    """Returns an index without its optional caches, or None if it is unsafe or unsupported."""
    checksum = hashlib.new("sha256" if is_sha256 else "sha1", usedforsecurity=False)
    body = data[: -checksum.digest_size]
    try:
        end = at = _check_entries(body, checksum.digest_size)
        while at != len(body):
            signature, size = _EXTENSION.unpack_from(body, at)
            if not signature[:1].isupper():  # A split or sparse index has entries elsewhere.
                return None
            at += _EXTENSION.size + size
    except ValueError, IndexError, struct.error:
        return None
    body = body[:end]
    if b"EOIE\0\0\0" in body[-64:]:  # Git looks for this extension from the end of the file.
        return None
    checksum.update(body)
    return body + checksum.digest()


def _check_entries(body: bytes, hash_bytes: int) -> int:
    """Returns the offset at which the entries end."""
    signature, version, count = _HEADER.unpack_from(body)
    if signature != b"DIRC" or version not in {2, 3, 4}:
        raise ValueError
    is_compressed = version not in {2, 3}
    at, path = _HEADER.size, b""
    for _ in range(count):
        start = at
        (flags,) = struct.unpack_from(">H", body, at + _STAT_BYTES + hash_bytes)
        at += _STAT_BYTES + hash_bytes + (4 if flags & _EXTENDED else 2)
        prefix, at = _read_prefix(body, at, path) if is_compressed else (b"", at)
        end = body.index(b"\0", at)
        path = prefix + body[at:end]
        # The flags have the path's length. The mask's own value means too long, and is refused.
        if not len(path) == flags & _LENGTH_MASK < _LENGTH_MASK or any(
            name in {"", ".", ".."} or fold(name) == ".git" for name in os.fsdecode(path).split("/")
        ):
            raise ValueError
        at = end + 1 if is_compressed else end + 8 - (end - start) % 8
    return at


def _read_prefix(body: bytes, at: int, previous: bytes) -> tuple[bytes, int]:
    """Returns the part of the previous path that a version 4 entry keeps, and the next offset."""
    # The entry starts with the number of bytes to drop from that path, in git's varint encoding.
    removed = -1
    while (removed := (removed + 1) << 7 | body[at] & 0x7F) <= len(previous):
        at += 1
        if not body[at - 1] & 0x80:
            return previous[: len(previous) - removed], at
    raise ValueError
