"""Keeps the private files of runs out of sandboxes, carried directories and repositories."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.records.run_directory import BATCH_FILE, NODE_DIR

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

IGNORE_FILE: Final = ".gitignore"
IGNORE_ALL: Final = b"*\n"
_MARKS: Final = (BATCH_FILE, f"{NODE_DIR}/node.db")


def hide_from_git(directory: Path, parent_fd: int | None = None) -> None:
    """Makes git ignore a directory, which also spares it from `git clean`. Raises `OSError`."""
    opener = partial(os.open, mode=0o666, dir_fd=parent_fd)
    with suppress(FileExistsError), open(directory / IGNORE_FILE, "xb", opener=opener) as file:
        file.write(IGNORE_ALL)


def is_batch_run(path: str | Path, parent_fd: int | None = None) -> bool:
    """Returns whether a directory has a node's state. A shared copy of a run has none."""
    with suppress(OSError):
        for name in _MARKS:
            os.lstat(f"{path}/{name}", dir_fd=parent_fd)
        return True
    return False


def is_batch_run_entry(entry: TreeEntry) -> bool:
    """Applies `is_batch_run` during a walk."""
    return stat.S_ISDIR(entry.status.st_mode) and is_batch_run(entry.name, entry.parent_fd)
