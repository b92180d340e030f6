"""Keeps the columns of `--judge-only` from a job: their variables, and the files that hold them.

A job's stored configuration has every column among its variables, so that its judge gets them
whenever and wherever it runs. They are removed only as the job's own command starts. A sandbox also
hides the task list, any git repository that tracks it, and the *records* that repeat its values,
such as saved runs.
"""

from __future__ import annotations

import mmap
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.tasks import shell_variable_name, variable_name
from maxwell.gateway.engine.bypass.bypass_detection import read_regular_file
from maxwell.records.directory_use import ATTEMPTS_DIR
from maxwell.records.run_directory import BATCH_FILE, NODE_DIR, SAVED_DIR
from maxwell.runtimes.command.confine.batch_runs import find_directories
from maxwell.runtimes.command.confine.git_repository import find_repository
from maxwell.runtimes.command.confine.mounts import is_system_path
from maxwell.util.path_text import as_path, parents_of, real_path

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.config.schema import AssignedJob, JobRequest, ProcessConfig

RUN_ENTRIES: Final = ("results.csv", "history.json", NODE_DIR, SAVED_DIR)
"""The parts of a run directory that reveal its list."""
_DATABASE: Final = "node.db"
_DOWNLOADED_LOGS: Final = "maxwell-logs"
_TABLE_SUFFIXES: Final = (".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".xlsx", ".parquet", ".gz")
_BATCH_FILE_BYTES_MAX: Final = 1 << 20
_COMPRESSED_INDEX: Final = b"DIRC\0\0\0\4"
"""Starts a git index that abbreviates its paths, so that a search can miss one."""


def without_judge_columns(job: ProcessConfig) -> ProcessConfig:
    """Returns the configuration with which a job's own command starts."""
    hidden = {*map(variable_name, job.judge_only), *map(shell_variable_name, job.judge_only)}
    return replace(job, env=tuple(pair for pair in job.env if pair[0] not in hidden))


def hides_files(job: JobRequest) -> bool:
    """Returns whether a job has columns or files that only its judge may read."""
    return bool(job.judge_only or job.judge_only_files)


def list_files(job: AssignedJob) -> tuple[str, ...]:
    """Returns the `judge_only_files` that hold all tasks of a batch, which no judge gets either."""
    if not (job.batch or job.is_template):
        return ()
    return tuple(name for name in job.judge_only_files if name.lower().endswith(_TABLE_SUFFIXES))


def with_earlier_runs(job: ProcessConfig, *, has_task_directories: bool) -> ProcessConfig:
    """Adds the records in a job's directories to its hidden files. Lists every directory."""
    if not (hides_files(job) and job.confine):
        return job
    roots = _visible_roots(replace(job, folder=None) if has_task_directories else job)
    found = (str(path) for root in roots for path in find_records(root, is_bounded=False))
    storable = filter(str.isprintable, found)  # `hidden_paths` finds a name that is not UTF-8.
    return replace(job, judge_only_files=tuple(dict.fromkeys([*job.judge_only_files, *storable])))


def hidden_paths(job: JobRequest) -> tuple[str, ...]:
    """Returns the existing, resolved paths that a job's sandbox must not show, outermost first.

    This blocks the event loop, so its search for runs since `with_earlier_runs` is bounded.
    """
    if not hides_files(job):
        return ()
    paths = {_reachable_part(real(name)) for name in job.judge_only_files}
    for root in _visible_roots(job):
        paths.update(map(real, find_records(root)))
    paths |= tracking_repositories(paths)
    return tuple(str(path) for path in sorted(paths) if os.path.exists(path))


def tracking_repositories(paths: Iterable[str | Path]) -> set[Path]:
    """Returns the git directories from which `git show` could print one of the paths."""
    found: set[Path] = set()
    for path in map(real, paths):
        # The nearest repository may be one that a job has created.
        for root in map(as_path, filter(has_git_entry, parents_of(str(path)))):
            if (repository := find_repository(root)) and _tracks(repository, root, path):
                found.add(repository)
    return found


def has_git_entry(directory: str) -> bool:
    return os.access(f"{directory}/.git", os.F_OK, follow_symlinks=False)


def _tracks(repository: Path, root: Path, path: Path) -> bool:
    entry = bytes(path.relative_to(root)) + (b"/" if os.path.isdir(path) else b"\0")
    indexes = [repository / "index", *repository.glob("sharedindex.*")]
    if repository != root / ".git":
        indexes += repository.glob("worktrees/*/index")
    return any(_may_list(index, entry) for index in indexes)


def _may_list(index: Path, entry: bytes) -> bool:
    if not os.path.isfile(index):
        return False
    with (
        suppress(OSError, ValueError),
        index.open("rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data,
    ):
        return data[: len(_COMPRESSED_INDEX)] == _COMPRESSED_INDEX or data.find(entry) >= 0
    return False


def _reachable_part(path: Path) -> Path:
    """Stops at a directory that an earlier job has closed, and the next could open with chmod."""
    closed = (one for one in path.parents if os.path.isdir(one) and not os.access(one, os.X_OK))
    return next(closed, path)


def _visible_roots(job: JobRequest) -> set[Path]:
    """Returns the directories of a sandbox in which its user may have run batches."""
    roots = {real(path) for path in (job.folder, *(entry.host for entry in job.dirs)) if path}
    if job.judge_folder is not None and is_system_path(real(job.judge_folder)):
        roots.add(real(job.judge_folder))  # Every sandbox shows a project in /opt or /usr/src.
    return roots - {Path("/")}  # It stands for a directory that another node carries.


def find_records(root: Path, *, is_bounded: bool = True) -> Iterator[Path]:
    """Yields the runs, attempts, node states and downloaded logs in a tree, nearest first."""
    # The job needs `root` itself, so only the records in it are hidden.
    if _is_state(root):
        yield from root.glob("*")
    elif _is_run(root):
        yield from (root / name for name in RUN_ENTRIES)
    yield from find_directories(root, _may_be_record, is_bounded=is_bounded)


def _may_be_record(directory: str) -> bool:
    if not os.access(directory, os.R_OK | os.X_OK):  # A job could open it with chmod.
        return True
    is_named = os.path.basename(directory) in {_DOWNLOADED_LOGS, ATTEMPTS_DIR}
    return is_named or _is_run(Path(directory)) or _is_state(directory)


def _is_state(directory: str | Path) -> bool:
    return os.path.exists(f"{directory}/{_DATABASE}") and os.path.exists(f"{directory}/records")


def _is_run(directory: Path) -> bool:
    """Accepts either of two marks, because a carried copy may lack excluded files."""
    if _is_state(f"{directory}/{NODE_DIR}") and os.path.exists(f"{directory}/results.csv"):
        return True
    with suppress(OSError):
        content = read_regular_file(directory / BATCH_FILE, _BATCH_FILE_BYTES_MAX)
        return b'"maxwell.batch/' in (content or b"")
    return False


def real(path: str | Path) -> Path:
    return as_path(real_path(path))
