"""Keeps a VM's results from taking the disk space that a node and its other tenants need."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.vm.spec import Share

_UPLOAD_ROOM_BYTES: Final = 1 << 30
"""256 MiB each for the node's database, an archive, its extracted files and their results."""
_BLOCK_BYTES: Final = 4_096


class ResultSpace:
    """Admits the writes to one share. A rejected file stays on the VM's disk, which is kept."""

    def __init__(self, share: Share) -> None:
        self._share = share
        self._quota_left_bytes: int | None = None

    def add_entry(self, size: int) -> None:
        """Counts a new entry; raises `OSError` unless its content of `size` bytes would fit."""
        self._check(size)
        self._count(_BLOCK_BYTES)

    def add_content(self, size: int) -> None:
        """Counts a write; raises `OSError` if other jobs have taken the space meanwhile."""
        self._check(size)
        self._count(size)

    def reset(self) -> None:
        """Forgets the tenant's usage, which can change before the next change set."""
        self._quota_left_bytes = None

    def _check(self, size: int) -> None:
        share = self._share
        if not share.free_bytes_min:
            return
        free_bytes = shutil.disk_usage(share.host).free - size
        if free_bytes < share.free_bytes_min:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if share.has_quota and free_bytes < _UPLOAD_ROOM_BYTES and size > self._quota_left():
            raise OSError(errno.EDQUOT, "over the directory quota, and the node is low on space")

    def _count(self, size: int) -> None:
        if self._quota_left_bytes is not None:
            self._quota_left_bytes -= size

    def _quota_left(self) -> int:
        if self._quota_left_bytes is None:
            from maxwell.util.directory_quota import QUOTA_BYTES, owner_bytes

            self._quota_left_bytes = QUOTA_BYTES - owner_bytes(Path(self._share.host))
        return self._quota_left_bytes
