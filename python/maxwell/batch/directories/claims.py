"""Gives an attempt its directory. It may have to rename another run's directory aside.

That applies if it `is_per_attempt`: a judge reads it or `{attempt}` is in its path, so it must have
no other run's files. A directory's *record* names its last user. Jobs share the record's lock, and
a rename needs it exclusively. Only a directory that `is_created`, and so has none of the user's
files, is ever renamed.

A kill between any two steps is harmless: a directory's new record is written before it is renamed,
and a directory that was created but not yet recorded is empty, so the next claim adopts it.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, NamedTuple

from maxwell.batch.directories.layout import aside_paths, find_aside, roots, whole_path
from maxwell.batch.directories.records import RecordFile, current_record, directory_id
from maxwell.config.tasks import make_directory
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.batch.directories.records import Record
    from maxwell.records.directory_use import DirectoryUse, TaskDirectory


class Claim(NamedTuple):
    """A job's working directory, which no other run renames until `release`."""

    path: Path
    file: RecordFile | None = None

    def release(self) -> None:
        """Ends the claim. The job may have deleted the directory and created it again."""
        if self.file is None:
            return
        with suppress(OSError), self.file as file:
            record = file.read()
            if record is not None and record.directory_id != directory_id(file.path):
                file.write(record.use, is_created=record.is_created)


class Loss(NamedTuple):
    """The reason why an attempt's files cannot be judged again."""

    reason: str


def claim(base: Path, directory: TaskDirectory) -> Claim:
    """Creates an attempt's directory inside `base`, and records its use.

    Raises:
        ConfigError: MX1015 if another run is using it, or it cannot be created or renamed.
    """
    root = _root(base, directory)
    with ExitStack() as stack:
        try:
            root.parent.mkdir(parents=True, exist_ok=True)
            if (file := _open(root, directory)) is not None:
                stack.enter_context(file)
                _take(file, base, directory)
        except OSError as error:
            text = f"cannot create {whole_path(directory)[:80]!r}: {error}"
            raise ConfigError(text, code="MX1015") from error
        path = make_directory(base, whole_path(directory))
        stack.pop_all()
    return Claim(path, file)


def refusal(base: Path, directory: TaskDirectory) -> ConfigError | None:
    """Returns the error of `claim` if another run is using an attempt's directory now."""
    if not directory.is_per_attempt:
        return None
    with suppress(OSError, ConfigError), RecordFile(_root(base, directory)) as file:
        if file.is_locked() and not _is_own(file.read(), directory.use):
            return in_use_error(file)
    return None


def in_use_error(file: RecordFile) -> ConfigError:
    record = file.read()
    user = f"batch {record.use.run_id.rpartition('-')[0]!r}" if record else "a batch"
    return ConfigError(
        f"{file.path} is in use by another run, {user}",
        code="MX1015",
        hint="wait for that batch to finish, or give this one another --workdir",
    )


def _root(base: Path, directory: TaskDirectory) -> Path:
    """Returns the directory to record: the outermost of the attempt's that has no user's files."""
    root = base
    for root, subpath in roots(base, directory):
        if not subpath.parts or not os.path.lexists(root) or _is_adoptable(root, base, directory):
            break
        if (record := current_record(root)) is not None and record.is_created:
            break
    return root


def _is_adoptable(root: Path, base: Path, directory: TaskDirectory) -> bool:
    """Returns whether a directory is empty, and is no mount point and no link's target."""
    with suppress(OSError), os.scandir(root) as entries:
        if next(entries, None) is None and not os.path.ismount(root):
            return (base.resolve() / whole_path(directory)).is_relative_to(root)
    return False


def _open(root: Path, directory: TaskDirectory) -> RecordFile | None:
    """Returns None for an existing directory that can have no record, as in a read-only parent."""
    try:
        return RecordFile(root, creates=True)
    except OSError:
        if not root.is_dir() or _must_give_way(current_record(root), directory):
            raise
    return None


def _take(file: RecordFile, base: Path, directory: TaskDirectory) -> None:
    """Makes way if no job holds the lock, records this use, and ends with the shared lock."""
    if directory.is_per_attempt and file.try_lock(is_exclusive=True):
        make_way(file, directory)
    else:
        _share(file, directory)
    try:
        file.path.mkdir()
        is_created = True
    except FileExistsError:
        record = file.current()
        is_created = bool(record and record.is_created) or _is_adoptable(file.path, base, directory)
    file.write(directory.use, is_created=is_created)
    file.try_lock(is_exclusive=False)


def _share(file: RecordFile, directory: TaskDirectory) -> None:
    """Takes the shared lock. Different runs may share only a directory that is not per attempt."""
    if not file.try_lock(is_exclusive=False):
        raise in_use_error(file)
    if directory.is_per_attempt and not _is_own(file.read(), directory.use):
        raise in_use_error(file)


def make_way(file: RecordFile, directory: TaskDirectory) -> None:
    """Renames another run's directory aside, and this run's back. Requires the exclusive lock."""
    record = file.current()
    if record is not None and _must_give_way(record, directory):
        names = aside_paths(file.path, record.use.run_id)
        free = next(path for path in names if not os.path.lexists(path))
        with RecordFile(free, creates=True) as aside:
            file.move_to(aside, record.use)
    own = find_aside(file.path, directory.use.run_id)
    if own is None or os.path.lexists(file.path):
        return
    with RecordFile(own) as aside:
        if aside.is_locked():
            raise ConfigError(f"{own} is in use by a judge", code="MX1015")
        if (record := aside.current()) is not None:
            aside.move_to(file, record.use)


def _is_own(record: Record | None, use: DirectoryUse) -> bool:
    return record is not None and record.use.run_id == use.run_id


def _must_give_way(record: Record | None, directory: TaskDirectory) -> bool:
    if record is None or _is_own(record, directory.use):
        return False
    return directory.is_per_attempt and record.is_created
