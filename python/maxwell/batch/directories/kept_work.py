"""Finds the directory in which a finished attempt can be judged again.

A directory's *record* names the attempt that used it last. A later run that needs the same path
renames the directory aside, with its record. In `{id}/{attempt}/src`, that *root* is `{attempt}`,
or `src` if the user had files in `{attempt}`, so both are searched.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from maxwell.batch.directories.claims import Claim, Loss, in_use_error, make_way
from maxwell.batch.directories.layout import find_aside, roots, whole_path
from maxwell.batch.directories.records import RecordFile, current_record
from maxwell.config.tasks import resolve_directory
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path, PurePath

    from maxwell.records.directory_use import DirectoryUse, TaskDirectory

GONE: Final = Loss("its directory is gone")
REUSED_BY_ATTEMPT: Final = Loss("its directory was reused by a later attempt")
REUSED_BY_TASK: Final = Loss("its directory was reused by another task")
REUSED_BY_RUN: Final = Loss("its directory was reused by another run")


def claim_kept(base: Path, directory: TaskDirectory, *, needs_path: bool = False) -> Claim | Loss:
    """Returns an attempt's directory, in its place or where it was renamed to.

    A directory without a record is taken to be the attempt's. With `needs_path`, a renamed one
    is first moved back to its place.

    Raises:
        ConfigError: MX1015 if it cannot be had for now.
    """
    try:
        return _claim_kept(base, directory, needs_path=needs_path)
    except OSError as error:
        raise ConfigError(f"cannot open its directory: {error}", code="MX1015") from error


def _claim_kept(base: Path, directory: TaskDirectory, *, needs_path: bool) -> Claim | Loss:
    use = directory.use
    loss = None
    for root, subpath in roots(base, directory):
        record = current_record(root)
        if record is not None and record.use.run_id == use.run_id:
            return _hold(root, subpath, use)
        if (aside := find_aside(root, use.run_id)) is not None:
            if not needs_path:
                return _hold(aside, subpath, use)
            _move_back(root, directory)
            return _hold(root, subpath, use)
        if record is not None:
            loss = REUSED_BY_RUN
        elif _has_outdated_record(root):
            loss = GONE
    if loss is not None:
        return loss
    unrecorded = resolve_directory(base, whole_path(directory))
    return Claim(unrecorded) if unrecorded.is_dir() else GONE


def _has_outdated_record(root: Path) -> bool:
    """Without a current record, a stored one is that of a deleted or replaced directory."""
    with suppress(OSError), RecordFile(root) as file:
        return file.read() is not None
    return False


def _move_back(root: Path, directory: TaskDirectory) -> None:
    """Renames another run's directory at `root` aside, and this run's back to its place."""
    with RecordFile(root, creates=True) as file:
        if not file.try_lock(is_exclusive=True):
            raise in_use_error(file)
        make_way(file, directory)


def _hold(root: Path, subpath: PurePath, use: DirectoryUse) -> Claim | Loss:
    """Locks a root of this run against renaming, and claims the working directory inside it."""
    with ExitStack() as stack:
        file = stack.enter_context(RecordFile(root))
        if not file.try_lock(is_exclusive=False):
            raise in_use_error(file)
        record = file.current()
        if record is None or record.use.run_id != use.run_id:
            raise ConfigError(f"another directory has taken the place of {root}", code="MX1015")
        if record.use.index != use.index:
            return REUSED_BY_TASK
        if record.use.attempt != use.attempt:
            return REUSED_BY_ATTEMPT
        if not (path := resolve_directory(root, str(subpath))).is_dir():
            return GONE
        stack.pop_all()
    return Claim(path, file)
