"""Writes changes from a process's private copy of a directory back to the original.

Unchanged files cost only a `stat`. A file that the user or another process changed in the meantime
is never overwritten or removed; the process's version is saved next to it, suffixed with the
process name. Files that cannot be written go to a recovery directory that outlives the run. Both
cases produce a warning that names the files.
"""

from __future__ import annotations

import errno
import filecmp
import os
import stat
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.records.run_directory import file_name
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Iterable

LISTED_MAX: Final = 5
"""Maximum number of files named in a warning; the rest are counted."""

UNTOUCHED_NS: Final = 1
"""Sentinel mtime of copied files, which any write changes. Guests in a deterministic run cannot see
file timestamps.
"""

Fingerprint = tuple[int | str, ...]
"""A fingerprint for change detection: the file type, plus the inode, size and mtime of a regular
file or the target of a symlink.
"""


class FingerprintPair(NamedTuple):
    """Fingerprints of an original file and its copy, taken at copy time."""

    host: Fingerprint
    copy: Fingerprint


class DirectoryCopy(NamedTuple):
    """A process's private copy of one directory."""

    process: str
    display_name: str
    """The directory name to display in warnings."""
    host: Path
    directory: Path
    fingerprints: dict[str, FingerprintPair]
    """Fingerprints of the copied files, by relative path."""


def fingerprint(path: Path) -> Fingerprint | None:
    """Returns file metadata for change detection, or None if the path does not exist."""
    try:
        status = path.lstat()
        kind = stat.S_IFMT(status.st_mode)
        if kind == stat.S_IFLNK:
            return (kind, os.readlink(path))
    except (FileNotFoundError, NotADirectoryError):
        return None
    if kind == stat.S_IFREG:
        return (kind, status.st_ino, status.st_size, status.st_mtime_ns)
    return (kind,)


def format_paths(paths: list[str]) -> str:
    """Formats a list of paths, truncated after `LISTED_MAX` entries."""
    more = f" and {len(paths) - LISTED_MAX:,} more" if len(paths) > LISTED_MAX else ""
    return ", ".join(paths[:LISTED_MAX]) + more


class WriteBack:
    """Writes one private directory copy back to its original.

    Args:
        copy: the copy of an exited process.
        work_dir: the run's directory; the recovery directory is created next to it.
        writers: the last process to write each path, shared by all copies of a run.
    """

    def __init__(self, copy: DirectoryCopy, work_dir: Path, writers: dict[Path, str]) -> None:
        self._copy = copy
        self._work_dir = work_dir
        self._writers = writers
        self._recovery_dir: Path | None = None
        self._warnings: defaultdict[str, list[str]] = defaultdict(list)

    def run(self) -> list[str]:
        """Applies the process's changes to the original directory and returns warnings."""
        current, initial = self._walk(), self._copy.fingerprints
        removed = [
            path
            for path in initial
            if path not in current or current[path][0] != initial[path].copy[0]
        ]
        # Remove entries whose type changed first. Other removals come last, so a moved file exists
        # at its new path before the old one is deleted.
        non_directories = {path for path, state in current.items() if state[0] != stat.S_IFDIR}
        replaced = {path for path in removed if path in current or _is_below(path, non_directories)}
        self._remove_all(replaced)
        for path, state in current.items():
            if path not in initial or (state != initial[path].copy):
                self._write(path, state)
        self._remove_all(path for path in removed if path not in replaced)
        return [
            f"{self._copy.display_name}: {format_paths(paths)}: {text}"
            for text, paths in self._warnings.items()
        ]

    def _walk(self) -> dict[str, Fingerprint]:
        """Fingerprints every entry in the copy, listing directories before their contents."""
        found: dict[str, Fingerprint] = {}
        pending = [""]
        while pending:
            parent = pending.pop()
            directory = self._copy.directory / parent
            # Grant the owner access so that the copy can be read and deleted.
            directory.chmod(stat.S_IMODE(directory.stat().st_mode) | stat.S_IRWXU)
            for name in sorted(os.listdir(directory)):
                path = os.path.join(parent, name)
                state = fingerprint(self._copy.directory / path)
                assert state is not None, f"BUG: {path} vanished; please report"
                found[path] = state
                if state[0] == stat.S_IFDIR:
                    pending.append(path)
        return found

    def _remove_all(self, paths: Iterable[str]) -> None:
        """Applies the process's deletions, skipping originals that have since changed."""
        process = self._copy.process
        for path in sorted(paths, reverse=True):
            target = self._copy.host / path
            try:
                state = fingerprint(target)
                if state is None:
                    continue
                if state != self._copy.fingerprints[path].host or not self._has_symlink_free_parent(
                    target
                ):
                    text = f"changed during the run, so kept, though {process!r} removed it"
                    self._warnings[text] += [path]
                    continue
                if state[0] == stat.S_IFDIR:
                    target.rmdir()
                else:
                    target.unlink()
                self._writers[target] = process
            except OSError as error:
                reason = (
                    "other files are in it" if error.errno == errno.ENOTEMPTY else error.strerror
                )
                self._warnings[f"not removed, though {process!r} removed it: {reason}"] += [path]

    def _write(self, path: str, state: Fingerprint) -> None:
        """Writes back one new or changed entry, handling conflicts and errors."""
        source, target = self._copy.directory / path, self._copy.host / path
        initial = self._copy.fingerprints.get(path)
        if fingerprint(source) is None:
            return  # Already moved to the recovery directory with its parent.
        try:
            target_state = fingerprint(target)
            if not self._has_symlink_free_parent(target):
                self._move_to_recovery(path, "its folder is a link now")
            elif target_state is None or (initial is not None and target_state == initial.host):
                self._put(source, target, state)
                self._writers[target] = self._copy.process
            elif not _is_same(source, state, target, target_state):
                self._save_conflict(path, source, target, state)
        except OSError as error:
            self._move_to_recovery(path, error.strerror or str(error))

    def _put(self, source: Path, target: Path, state: Fingerprint) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        if state[0] == stat.S_IFDIR:
            target.mkdir()
        elif state[0] == stat.S_IFLNK:
            target.unlink(missing_ok=True)
            target.symlink_to(str(state[1]))
        else:
            status = source.stat()
            put_file(target, source, mode=stat.S_IMODE(status.st_mode) & 0o777)
            if status.st_mtime_ns != UNTOUCHED_NS:
                os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))

    def _save_conflict(self, path: str, source: Path, target: Path, state: Fingerprint) -> None:
        """Resolves a conflict by saving the process's version under a suffixed name."""
        process = self._copy.process
        stem = name = f"{target.name}.{file_name(process)}"
        number = 1
        while os.path.lexists(target.with_name(name)):
            number += 1
            name = f"{stem}-{number}"
        self._put(source, target.with_name(name), state)
        other = self._writers.get(target)
        other_writer = "somebody else" if other is None else repr(other)
        text = f"written by {other_writer} and by {process!r}, whose version is beside it"
        self._warnings[text] += [f"{path} ({name})"]

    def _move_to_recovery(self, path: str, reason: str) -> None:
        """Saves an entry in the recovery directory because writing it to the original failed."""
        process = self._copy.process
        try:
            if self._recovery_dir is None:
                self._recovery_dir = Path(
                    tempfile.mkdtemp(prefix="maxwell-kept-", dir=self._work_dir.parent)
                )
            recovery_path = self._recovery_dir / path
            recovery_path.parent.mkdir(parents=True, exist_ok=True)
            (self._copy.directory / path).rename(recovery_path)
            text = f"not written ({reason}); what {process!r} made of it is in {self._recovery_dir}"
        except OSError:
            text = f"not written ({reason}); what {process!r} made of it is lost"
        self._warnings[text] += [path]

    def _has_symlink_free_parent(self, target: Path) -> bool:
        """Returns whether the target's parent path is free of symlinks."""
        return os.path.realpath(target.parent) == str(target.parent)


def _is_below(path: str, others: set[str]) -> bool:
    return any(str(parent) in others for parent in Path(path).parents)


def _is_same(source: Path, state: Fingerprint, target: Path, target_state: Fingerprint) -> bool:
    """Returns whether two files have the same content."""
    if state[0] == target_state[0] == stat.S_IFREG:
        return filecmp.cmp(source, target, shallow=False)
    return state == target_state
