"""Caches what is read from a large archive, which every job of a batch needs again."""

from __future__ import annotations

import tarfile
from functools import lru_cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

LARGE_BYTES: Final = 256 << 10
"""The size of an archive of about 100 small files."""


def cached_by_file[T](read: Callable[[Path], T]) -> Callable[[Path], T]:
    """Reuses the result for a large file until the file changes. Callers must not modify it."""

    @lru_cache(maxsize=4)
    def read_version(path: Path, *_version: int) -> T:
        return read(path)

    def lookup(path: Path) -> T:
        if (status := path.stat()).st_size < LARGE_BYTES:
            return read(path)
        return read_version(path, status.st_ino, status.st_size, status.st_ctime_ns)

    return lookup


@cached_by_file
def members_of(source: Path) -> dict[str, tarfile.TarInfo]:
    """Returns an archive's members by path, without its root."""
    with tarfile.open(source, "r:") as archive:
        return {m.name.removeprefix("./"): m for m in archive if m.name != "."}
