"""Measures the directories that one client has uploaded to a node, including their results."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths
from maxwell.util.file_trees.archive.untrusted import ENTRY_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

WORK_DIRECTORIES_DIR: Final = "workdirs"
QUOTA_BYTES: Final = 1 << 30
"""The total size of one owner's directories above which uploads are rejected."""
QUOTA_FILES: Final = 200_000
"""The same limit for the number of entries."""
DIRECTORY_OVERHEAD_BYTES: Final = 1 << 20
"""Counted for each directory, which limits an owner to 1,024 of them."""


class Usage(NamedTuple):
    """The usage that counts against a quota."""

    files: int = 0
    size_bytes: int = 0


def total_usage(parts: Iterable[Usage]) -> Usage:
    return Usage(*map(sum, zip(*parts, strict=True)))


def owner_of(directory_id: str) -> str:
    """Returns the first part of `OWNER-RANDOM`."""
    return directory_id.rpartition("-")[0]


def owner_usage(files: Path) -> Usage:
    """Returns the quota in use by the owner of `OWNER-RANDOM/files`."""
    return total_usage(map(measure, files.parent.parent.glob(f"{owner_of(files.parent.name)}-*")))


def mark_changed(files: Path) -> None:
    """Touches the parent of an uploaded `files`, so that the node measures that upload again."""
    if files.parent.parent.name == WORK_DIRECTORIES_DIR:
        now_ns = SYSTEM_CLOCK.wall_ns()  # The kernel's own timestamps are coarse.
        with suppress(OSError):
            os.utime(files.parent, ns=(now_ns, now_ns))


def measure(directory: Path) -> Usage:
    """Returns the quota in use by `OWNER-RANDOM`, which need not exist."""
    with suppress(FileNotFoundError), open_directory(directory) as fd:
        sizes = [ENTRY_BYTES + entry.status.st_size for entry in walk(fd, SkippedPaths().add)]
        return Usage(len(sizes), DIRECTORY_OVERHEAD_BYTES + sum(sizes))
    return Usage()
