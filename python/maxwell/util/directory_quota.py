"""Measures the directories that one client has uploaded to a node, including their results."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.archive.directory_walk import open_directory, walk
from maxwell.util.archive.skipped_paths import SkippedPaths
from maxwell.util.archive.untrusted import ENTRY_BYTES

if TYPE_CHECKING:
    from pathlib import Path

QUOTA_BYTES: Final = 1 << 30
"""The total size of one owner's directories above which uploads are rejected."""
DIRECTORY_OVERHEAD_BYTES: Final = 1 << 20
"""Counted for each directory, which limits an owner to 1,024 of them."""


def owner_bytes(files: Path) -> int:
    """Returns the quota in use by the owner of `OWNER-RANDOM/files`, which need not exist."""
    owner = files.parent.name.rpartition("-")[0]
    return sum(map(_size_of, files.parent.parent.glob(f"{owner}-*")))


def _size_of(directory: Path) -> int:
    with suppress(FileNotFoundError), open_directory(directory) as fd:
        entries = walk(fd, SkippedPaths().add)
        return DIRECTORY_OVERHEAD_BYTES + sum(ENTRY_BYTES + e.status.st_size for e in entries)
    return 0
