"""Reports the free space of the state partition."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

if TYPE_CHECKING:
    from pathlib import Path

FULL_BYTES: Final = 16 << 20
"""With less space for jobs, the partition counts as full. Large writes fail before zero."""
FULL_INODES: Final = 16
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
