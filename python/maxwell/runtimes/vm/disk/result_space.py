"""Keeps a VM's results from taking the disk space that a node and its other tenants need."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.directory_quota import (
    QUOTA_BYTES,
    QUOTA_FILES,
    Usage,
    mark_changed,
    owner_usage,
)
from maxwell.util.file_trees.tenant_space import tenant_limit, tenant_space

if TYPE_CHECKING:
    from maxwell.runtimes.vm.spec import Share

_UPLOAD_ROOM_BYTES: Final = 1 << 30
"""The space that results beyond a quota leave for other tenants, above the operator's reserve."""
_BLOCK_BYTES: Final = 4_096


class ResultSpace:
    """Admits the writes to one share. A rejected file stays on the VM's disk, which is kept."""

    def __init__(self, share: Share) -> None:
        self._share = share
        self._used: Usage | None = None

    def add_entry(self, size: int) -> None:
        """Counts a new entry; raises `OSError` unless its content of `size` bytes would fit."""
        self._check(size)
        self._count(1, _BLOCK_BYTES)

    def add_content(self, size: int) -> None:
        """Counts a write; raises `OSError` if other jobs have taken the space meanwhile."""
        self._check(size)
        self._count(0, size)

    def reset(self) -> None:
        """Ends a change set, after which the tenant's usage must be measured again."""
        self._used = None
        mark_changed(Path(self._share.host))

    def _check(self, size: int) -> None:
        share = self._share
        if not share.free_bytes_min:
            return
        free_bytes = shutil.disk_usage(share.host).free - size
        if free_bytes < share.free_bytes_min:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if not share.has_quota:
            return
        space = tenant_space(share.host)
        is_low = space.size_bytes - size < _UPLOAD_ROOM_BYTES or space.files < QUOTA_FILES
        if is_low and not self._is_within_quota(size):
            raise OSError(errno.EDQUOT, "over the directory quota, and the node is low on space")

    def _count(self, files: int, size: int) -> None:
        if self._used is not None:
            self._used = Usage(self._used.files + files, self._used.size_bytes + size)

    def _is_within_quota(self, size: int) -> bool:
        used = self._used = self._used or owner_usage(Path(self._share.host))
        limit = tenant_limit(self._share.host, used, Usage(QUOTA_FILES, QUOTA_BYTES))
        return used.files < limit.files and used.size_bytes + size <= limit.size_bytes
