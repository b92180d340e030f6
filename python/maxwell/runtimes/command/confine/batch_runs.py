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
    from collections.abc import Iterable, Iterator


def batch_runs(roots: Iterable[Path]) -> Iterator[Path]:
    """Yields the runs below resolved directories, within the limits of the search for `.env` files.

    A user who mounts a run itself gets its results, but not its node's state.
    """
    for root in roots:
        yield from [root / NODE_DIR] if is_batch_run(root) else _below(root)


def own_run_paths(run: Path, roots: Iterable[str | Path]) -> tuple[str, ...]:
    """Returns what hides an active run from its jobs: only its files, if they work in it."""
    if str(run) not in (os.path.realpath(root) for root in roots):
        return (str(run),)
    return tuple(str(run / name) for name in (BATCH_FILE, HISTORY_FILE, NODE_DIR))


def _below(root: Path) -> Iterator[Path]:
    remaining = ENTRIES_MAX
    queue = [str(root)]
    for directory in islice(queue, DIRECTORIES_MAX):  # It grows as subdirectories are found.
        if is_batch_run(directory):
            yield Path(directory)
            continue
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in islice(entries, min(remaining, DIRECTORY_ENTRIES_MAX)):
                remaining -= 1
                if entry.is_dir(follow_symlinks=False) and entry.name not in SKIPPED_DIRECTORIES:
                    queue.append(entry.path)
