"""Reports the free space of the state partition, and keeps spare inodes on it."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from pathlib import Path

FULL_BYTES: Final = 16 << 20
"""With less space for jobs, the partition counts as full. Large writes fail before zero."""
FULL_INODES: Final = 16
SPARE_INODES: Final = 8 * FULL_INODES
"""Enough for eight starts while a restarting job keeps taking the released inodes."""
LOW_DIVISOR: Final = 10
FULL_HINT: Final = (
    "stop the job that fills it and delete its files with `maxwell submit -- rm`, lower keep in "
    "maxwell.toml, or move to a larger disk; the partition grows at boot"
)


class Storage(NamedTuple):
    """The space that jobs can use, which excludes the file system's reserved blocks."""

    level: Literal["ok", "low", "full"]
    free_bytes: int
    total_bytes: int


def read_storage(path: Path) -> Storage:
    """Returns the usage of the file system that contains `path`."""
    disk = os.statvfs(path)
    free, total = disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
    if free < FULL_BYTES or (disk.f_files and disk.f_favail < FULL_INODES):
        return Storage("full", free, total)
    return Storage("low" if free < total // LOW_DIVISOR else "ok", free, total)


def maintain_spare_inodes(directory: Path) -> None:
    """Holds inodes in empty files, and releases some if jobs have used all the others.

    ext4 reserves blocks but not inodes, and the daemon must create a few files to start.
    """
    with suppress(OSError):
        free = os.statvfs(directory.parent).f_favail
        if free < FULL_INODES:
            for path in sorted(directory.iterdir())[:FULL_INODES]:
                path.unlink()
        elif free > 2 * SPARE_INODES:
            directory.mkdir(exist_ok=True)
            for name in {str(number) for number in range(SPARE_INODES)} - {*os.listdir(directory)}:
                (directory / name).touch()
