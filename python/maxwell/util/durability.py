"""Flushes files and directories to disk, so that they survive a power failure."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def sync_path(path: Path, *, drop_cache: bool = False) -> None:
    """Flushes a file's content or a directory's entries. `drop_cache` also empties its cache."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        if drop_cache:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


def sync_name(path: Path) -> None:
    """Flushes a new file's directory entry, if the directory can be read and flushed."""
    with suppress(OSError):
        sync_path(path.parent)
