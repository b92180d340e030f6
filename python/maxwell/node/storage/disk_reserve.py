"""Keeps disk space in reserve, so that a node with a full disk can record exits and can start.

Whatever filled the disk may take any space that becomes free. The reserve is therefore released in
small pieces, each just before the write that needs it.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.engine.kernel.capabilities import may_use_reserved_blocks

if TYPE_CHECKING:
    from pathlib import Path

RESERVE_BYTES_MAX: Final = 16 << 20
RESERVE_DIVISOR: Final = 16
DISK_FULL: Final = "the disk is full"
_INTERNAL_BYTES_MAX: Final = 16 << 20
"""The space that ext4 reports as free, but keeps for itself."""


def reserve_bytes(disk_bytes: int) -> int:
    """Returns the size of the reserve on a file system of `disk_bytes`."""
    return min(RESERVE_BYTES_MAX, disk_bytes // RESERVE_DIVISOR)


class DiskReserve:
    """A preallocated file. One half is for commits, and the other for the daemon's next start.

    The disk counts as full once less than a quarter of the reserve's size is free, and until the
    reserve is whole again with half of its size to spare. Logs stop growing before either point.

    Attributes:
        is_full: whether the disk was full at the last `check`, or a commit has found it so.
        is_full_only_for_jobs: whether the daemon has room all the same, in the blocks that the file
            system keeps for root. Only the daemon of the node image can use more than its jobs.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._size_bytes = 0
        self._may_use_reserved_blocks = may_use_reserved_blocks()
        self.is_full = self.is_full_only_for_jobs = False

    def open(self) -> None:
        """On a full disk, releases the space that the start needs."""
        self.check(restores=False)
        if self.is_full:
            self._shrink(self._size_bytes // 2, kept_bytes=0)

    def check(self, *, restores: bool = True) -> None:
        """Updates `is_full`, and restores the reserve if there is room."""
        try:
            disk = os.statvfs(self._path.parent)
        except OSError:
            return  # The next commit reports a failing disk.
        size = self._size_bytes = reserve_bytes(disk.f_blocks * disk.f_frsize)
        free = (disk.f_bavail if os.geteuid() else disk.f_bfree) * disk.f_frsize
        missing = max(0, size - self._held_bytes())  # What commits have taken from the reserve.
        needed = missing + size // 2 if missing or self.is_full else size // 4
        has_inodes = bool(disk.f_favail or not disk.f_files)
        self.is_full = free < needed or not has_inodes
        own_free = disk.f_bfree * disk.f_frsize - _INTERNAL_BYTES_MAX
        has_own_room = self._may_use_reserved_blocks and has_inodes and own_free >= needed
        self.is_full_only_for_jobs = self.is_full and has_own_room
        if restores and missing and not self.is_full:
            self._allocate()

    def release(self, size_bytes: int) -> bool:
        """Frees space for a commit. Returns False if only the part for a start is left."""
        self.is_full = True
        return self._shrink(size_bytes, kept_bytes=self._size_bytes // 2)

    def _held_bytes(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError:
            return 0

    def _allocate(self) -> None:
        try:
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                os.posix_fallocate(file.fileno(), 0, self._size_bytes)
        except OSError as error:  # A node also works without a reserve.
            self.is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)

    def _shrink(self, by_bytes: int, *, kept_bytes: int) -> bool:
        if (held := self._held_bytes()) > kept_bytes:
            with suppress(OSError):
                os.truncate(self._path, max(kept_bytes, held - by_bytes))
                return True
        return False
