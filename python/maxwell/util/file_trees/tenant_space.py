"""Divides a disk's free space, so that grant holders leave room for each other and the operator."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.directory_quota import Usage

if TYPE_CHECKING:
    from pathlib import Path

OPERATOR_RESERVE: Final = Usage(files=250_000, size_bytes=2 << 30)
"""The free inodes and space that only the operator may use, up to a quarter of the disk."""


def tenant_space(path: Path | str) -> Usage:
    """Returns what is free beyond the operator's reserve, which may be negative."""
    disk = os.statvfs(path)
    reserve_bytes = min(OPERATOR_RESERVE.size_bytes, disk.f_blocks * disk.f_frsize // 4)
    files = disk.f_favail - min(OPERATOR_RESERVE.files, disk.f_files // 4)
    return Usage(
        files if disk.f_files else 1 << 62,  # Btrfs has no fixed number of inodes.
        disk.f_bavail * disk.f_frsize - reserve_bytes,
    )


def tenant_limit(path: Path | str, used: Usage, quota: Usage) -> Usage:
    """Returns a grant's quota, lowered so that it leaves others as much as it takes."""
    space = tenant_space(path)
    return Usage(
        max(0, min(quota.files, (space.files + used.files) // 2)),
        max(0, min(quota.size_bytes, (space.size_bytes + used.size_bytes) // 2)),
    )
