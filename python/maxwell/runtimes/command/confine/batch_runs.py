"""Finds the run directories of batches that a sandbox would show."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE, NODE_DIR
from maxwell.records.run_marks import is_batch_run
from maxwell.runtimes.command.confine.env_secret_masking import (
    DIRECTORIES_MAX,
    DIRECTORY_ENTRIES_MAX,
    ENTRIES_MAX,
    SKIPPED_DIRECTORIES,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


def batch_runs(roots: Iterable[Path]) -> Iterator[Path]:
    """Yields the runs below resolved directories, within the limits of `find_directories`.

    A user who mounts a run itself gets its results, but not its node's state.
    """
    for root in roots:
        yield from [root / NODE_DIR] if is_batch_run(root) else find_directories(root, is_batch_run)


def own_run_paths(run: Path, roots: Iterable[str | Path]) -> tuple[str, ...]:
    """Returns what hides an active run from its jobs: only its files, if they work in it."""
    if str(run) not in (os.path.realpath(root) for root in roots):
        return (str(run),)
    return tuple(str(run / name) for name in (BATCH_FILE, HISTORY_FILE, NODE_DIR))


def find_directories(
    root: Path, is_match: Callable[[str], bool], *, is_bounded: bool = True
) -> Iterator[Path]:
    """Yields the outermost matching directories below `root`, nearest first.

    If it `is_bounded`, the search has the same limits as that for `.env` files.
    """
    remaining = ENTRIES_MAX
    queue = [str(root)]  # It grows as subdirectories are found.
    for directory in islice(queue, DIRECTORIES_MAX if is_bounded else None):
        if directory != queue[0] and is_match(directory):
            yield Path(directory)
            continue
        count = min(remaining, DIRECTORY_ENTRIES_MAX) if is_bounded else None
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in islice(entries, count):
                remaining -= 1
                if entry.is_dir(follow_symlinks=False) and entry.name not in SKIPPED_DIRECTORIES:
                    queue.append(entry.path)
