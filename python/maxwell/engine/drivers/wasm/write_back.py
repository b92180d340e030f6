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
from maxwell.util.files import put_file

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


class Pair(NamedTuple):
    """Fingerprints of an original file and its copy, taken at copy time."""

    host: Fingerprint
    copy: Fingerprint


class Copy(NamedTuple):
    """A process's private copy of one directory."""

    process: str
    shown: str
    """The directory name to display in warnings."""
    host: Path
    folder: Path
    seen: dict[str, Pair]
    """Fingerprints of the copied files, by relative path."""


def fingerprint(path: Path) -> Fingerprint | None:
    """Returns a file's fingerprint, or None if it does not exist."""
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


def listed(paths: list[str]) -> str:
    """Formats a list of paths, truncated after `LISTED_MAX` entries."""
    more = f" and {len(paths) - LISTED_MAX:,} more" if len(paths) > LISTED_MAX else ""
    return ", ".join(paths[:LISTED_MAX]) + more


class WriteBack:
    """Writes one private directory copy back to its original.

    Args:
        copy: the copy of an exited process.
        place: the run's directory; the recovery directory is created next to it.
        writers: the last process to write each path, shared by all copies of a run.
    """

    def __init__(self, copy: Copy, place: Path, writers: dict[Path, str]) -> None:
        self._copy = copy
        self._place = place
        self._writers = writers
        self._kept: Path | None = None
        self._notes: defaultdict[str, list[str]] = defaultdict(list)

    def run(self) -> list[str]:
        """Applies the process's changes to the original directory and returns warnings."""
        now, seen = self._walk(), self._copy.seen
        gone = [path for path in seen if path not in now or now[path][0] != seen[path].copy[0]]
        # Remove entries whose type changed first. Other removals come last, so a moved file exists
        # at its new path before the old one is deleted.
        no_folders = {path for path, state in now.items() if state[0] != stat.S_IFDIR}
        first = {path for path in gone if path in now or _is_below(path, no_folders)}
        self._remove_all(first)
        for path, state in now.items():
            if path not in seen or (state != seen[path].copy):
                self._write(path, state)
        self._remove_all(path for path in gone if path not in first)
        return [
            f"{self._copy.shown}: {listed(paths)}: {text}" for text, paths in self._notes.items()
        ]

    def _walk(self) -> dict[str, Fingerprint]:
        """Fingerprints every entry in the copy, listing directories before their contents."""
        found: dict[str, Fingerprint] = {}
        folders = [""]
        while folders:
            inside = folders.pop()
            folder = self._copy.folder / inside
            # Grant the owner access so that the copy can be read and deleted.
            folder.chmod(stat.S_IMODE(folder.stat().st_mode) | stat.S_IRWXU)
            for name in sorted(os.listdir(folder)):
                path = os.path.join(inside, name)
                state = fingerprint(self._copy.folder / path)
                assert state is not None, f"BUG: {path} vanished; please report"
                found[path] = state
                if state[0] == stat.S_IFDIR:
                    folders.append(path)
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
                if state != self._copy.seen[path].host or not self._is_inside(target):
                    text = f"changed during the run, so kept, though {process!r} removed it"
                    self._notes[text] += [path]
                    continue
                if state[0] == stat.S_IFDIR:
                    target.rmdir()
                else:
                    target.unlink()
                self._writers[target] = process
            except OSError as error:
                why = "other files are in it" if error.errno == errno.ENOTEMPTY else error.strerror
                self._notes[f"not removed, though {process!r} removed it: {why}"] += [path]

    def _write(self, path: str, state: Fingerprint) -> None:
        """Writes back one new or changed entry, handling conflicts and errors."""
        source, target = self._copy.folder / path, self._copy.host / path
        known = self._copy.seen.get(path)
        if fingerprint(source) is None:
            return  # Already moved to the recovery directory with its parent.
        try:
            there = fingerprint(target)
            if not self._is_inside(target):
                self._move_to_recovery(path, "its folder is a link now")
            elif there is None or (known is not None and there == known.host):
                self._put(source, target, state)
                self._writers[target] = self._copy.process
            elif not _is_same(source, state, target, there):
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
        who = "somebody else" if other is None else repr(other)
        text = f"written by {who} and by {process!r}, whose version is beside it"
        self._notes[text] += [f"{path} ({name})"]

    def _move_to_recovery(self, path: str, why: str) -> None:
        """Moves an entry that cannot be written back to the recovery directory."""
        process = self._copy.process
        try:
            if self._kept is None:
                self._kept = Path(tempfile.mkdtemp(prefix="maxwell-kept-", dir=self._place.parent))
            kept = self._kept / path
            kept.parent.mkdir(parents=True, exist_ok=True)
            (self._copy.folder / path).rename(kept)
            text = f"not written ({why}); what {process!r} made of it is in {self._kept}"
        except OSError:
            text = f"not written ({why}); what {process!r} made of it is lost"
        self._notes[text] += [path]

    def _is_inside(self, target: Path) -> bool:
        """Returns whether the target's parent path is free of symlinks."""
        return os.path.realpath(target.parent) == str(target.parent)


def _is_below(path: str, others: set[str]) -> bool:
    return any(str(parent) in others for parent in Path(path).parents)


def _is_same(source: Path, state: Fingerprint, target: Path, there: Fingerprint) -> bool:
    """Returns whether two files have the same content."""
    if state[0] == there[0] == stat.S_IFREG:
        return filecmp.cmp(source, target, shallow=False)
    return state == there
