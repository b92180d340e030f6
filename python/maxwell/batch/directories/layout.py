"""Finds the path of an attempt's directory, and the names that it gets when it is set aside."""

from __future__ import annotations

import hashlib
import os
import re
from itertools import count, takewhile
from pathlib import PurePath
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.directories.records import RECORDS_DIR, current_record
from maxwell.config.tasks import resolve_directory
from maxwell.errors import ConfigError
from maxwell.records.directory_use import TaskDirectory

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from maxwell.config.tasks import TaskTemplate
    from maxwell.records.directory_use import DirectoryUse

_STEM_BYTES_MAX: Final = 180
"""Leaves room for a run's ID and a number in a file name of 255 bytes."""


def run_id_of(batch: str, submitted_s: float) -> str:
    """Returns the ID of the run that a batch's first submission begins."""
    digest = hashlib.sha256(f"{batch}\n{submitted_s!r}".encode()).hexdigest()
    return f"{re.sub(r'[^A-Za-z0-9_-]', '_', batch)[:40]}-{digest[:8]}"


def identified(tasks: TaskTemplate | None, batch: str, submitted_s: float) -> TaskTemplate | None:
    """Gives a task list the `run_id` that its directories need, unless it has one."""
    if tasks is None or tasks.run_id or not tasks.folder:
        return tasks
    return replace(tasks, run_id=run_id_of(batch, submitted_s))


def is_exclusive(tasks: TaskTemplate, *, is_judged: bool) -> bool:
    """Returns whether a batch's directories must have no other run's files."""
    return tasks.has_attempt_folder or (is_judged and bool(tasks.folder))


def task_directory(
    tasks: TaskTemplate, row: Sequence[str], use: DirectoryUse, *, is_judged: bool = False
) -> TaskDirectory:
    """Returns a row's directory. `tasks` has a `folder`, and is the template of the attempt."""
    varying, below = tasks.split_at_last_placeholder()
    (path,) = tasks.fill([varying], row)
    use = replace(use, depth=len(PurePath(path).parts))
    return TaskDirectory(use, path, below, is_exclusive(tasks, is_judged=is_judged))


def whole_path(directory: TaskDirectory) -> str:
    return os.path.join(directory.path, *directory.below)


def roots(base: Path, directory: TaskDirectory) -> Iterator[tuple[Path, PurePath]]:
    """Yields the directories that may have an attempt's record, each with the subpath to its own.

    In `{id}/{attempt}/src`, all of `{attempt}` belongs to the attempt, unless the user has put
    files there. The last one is the working directory itself.

    Raises:
        ConfigError: MX1015 if one is outside `base`, or among the records.
    """
    below = directory.below
    for depth in range(0 if directory.is_per_attempt else len(below), len(below) + 1):
        root = resolve_directory(base, os.path.join(directory.path, *below[:depth]))
        if RECORDS_DIR in root.parts:
            raise ConfigError(f"a task's directory cannot be in {RECORDS_DIR}", code="MX1015")
        yield root, PurePath(*below[depth:])


def aside_paths(path: Path, run_id: str) -> Iterator[Path]:
    """Yields the names for a run's directory that gives way to another's, in order of choice."""
    stem = path.name
    if len(encoded := os.fsencode(stem)) > _STEM_BYTES_MAX:
        stem = stem[:40] + hashlib.sha256(encoded).hexdigest()[:16]
    yield path.with_name(f"{stem}.{run_id}")
    for number in count(2):
        yield path.with_name(f"{stem}.{run_id}-{number}")


def find_aside(path: Path, run_id: str) -> Path | None:
    """Returns where a run's directory at `path` was renamed to, if it is there."""
    for aside in takewhile(os.path.lexists, aside_paths(path, run_id)):
        if (record := current_record(aside)) is not None and record.use.run_id == run_id:
            return aside
    return None
