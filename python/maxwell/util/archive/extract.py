"""Extracts job archives without ever writing through a symlink.

`TarFile.extractall` is unsuitable: its `data` filter rejects the absolute symlinks of a virtual
environment, it blocks on a FIFO at the destination, and a failed write truncates the old file.
"""

from __future__ import annotations

import errno
import itertools
import os
import secrets
import shutil
import stat
import tarfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from maxwell.util.archive.directory_walk import (
    TreeEntry,
    is_identical,
    is_internal_link,
    open_directory,
    open_parent,
    walk,
)
from maxwell.util.archive.skipped_paths import OUTSIDE_LINK, SPECIAL_FILE, SkippedPaths

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

Fingerprint: TypeAlias = tuple[int | float | str, ...]
"""A file type, followed by the attributes that reveal a change."""

_CONFLICT: Final = "conflicts with a local file of another type"
_BOTH_CHANGED: Final = "also changed locally or by another job"


def extract_all(source: Path, root: Path) -> dict[str, Fingerprint]:
    """Extracts an archive into an empty directory, and returns the fingerprint of each path.

    Raises:
        OSError: an entry cannot be written; `filename` is its path in the archive.
        tarfile.TarError: the archive is invalid.
    """
    with tarfile.open(source, "r:") as archive, open_directory(root) as fd:
        for path, member in _members(archive):
            try:
                _extract(archive, member, fd, path, {})
            except OSError as error:
                error.filename = path
                raise
        return {path: _fingerprint(member) for path, member in _members(archive)}


def extract_changes(
    source: Path,
    baseline: Path | Mapping[str, Fingerprint],
    root: Path,
    suffix: str,
    *,
    is_protected: Callable[[str], bool] = lambda path: False,
    allows_outside_links: bool = False,
) -> tuple[SkippedPaths, SkippedPaths]:
    """Extracts the entries that differ from a baseline archive, skipping those that fail.

    A file that also changed in `root` is kept, and the archive's version is saved as `NAME.suffix`.
    `baseline` may also be the result of `extract_all`. Protected paths are never written.

    Returns:
        The entries that failed, and the paths of the conflict copies.

    Raises:
        OSError: the directory or an archive cannot be opened.
        tarfile.TarError: an archive is invalid.
    """
    if isinstance(baseline, Path):
        with tarfile.open(baseline, "r:") as archive:
            before = {path: _fingerprint(member) for path, member in _members(archive)}
    else:
        before = baseline
    skipped, copies = SkippedPaths(), SkippedPaths()
    with tarfile.open(source, "r:") as archive, open_directory(root) as fd:
        for path, member in _members(archive):
            if before.get(path) == _fingerprint(member):
                continue
            try:
                if is_protected(path):
                    raise OSError(errno.EPERM, "protected directory")
                is_outside = member.issym() and not is_internal_link(path, member.linkname)
                if is_outside and not allows_outside_links:
                    raise OSError(errno.EINVAL, OUTSIDE_LINK)
                written = _extract(archive, member, fd, path, before, suffix=suffix)
                if written != path:
                    copies.add(written, OSError(errno.EEXIST, _BOTH_CHANGED))
            except OSError as error:
                skipped.add(path, error)
    return skipped, copies


def apply_deletions(source: Path, baseline: Path, root: Path) -> None:
    """Removes the entries that are in `baseline` but not in `source`.

    Entries that changed in `root`, and directories that still have content, are kept.

    Raises:
        OSError: the directory or an archive cannot be opened.
        tarfile.TarError: an archive is invalid.
    """
    with tarfile.open(source, "r:") as archive:
        present = {path for path, _ in _members(archive)}
    with tarfile.open(baseline, "r:") as archive, open_directory(root) as root_fd:
        deleted = [(path, member) for path, member in _members(archive) if path not in present]
        for path, member in reversed(deleted):
            name = os.path.basename(path)
            with suppress(OSError), open_parent(root_fd, path, create=False) as fd:
                local = TreeEntry(path, fd, name, os.lstat(name, dir_fd=fd))
                if local_fingerprint(local) == _fingerprint(member):
                    (os.rmdir if member.isdir() else os.unlink)(name, dir_fd=fd)


def _members(archive: tarfile.TarFile) -> Iterator[tuple[str, tarfile.TarInfo]]:
    return ((member.name.removeprefix("./"), member) for member in archive if member.name != ".")


def _file_mode(mode: int) -> int:
    return mode & 0o755 | 0o600


def _fingerprint(member: tarfile.TarInfo) -> Fingerprint:
    if member.isdir():
        return (stat.S_IFDIR,)
    if member.issym():
        return (stat.S_IFLNK, member.linkname)
    return (stat.S_IFREG, member.size, member.mtime, _file_mode(member.mode))


def local_fingerprint(entry: TreeEntry) -> Fingerprint:
    """Returns the fingerprint that a directory entry would have in an archive."""
    status = entry.status
    kind = stat.S_IFMT(status.st_mode)
    if kind == stat.S_IFLNK:
        return (kind, os.readlink(entry.name, dir_fd=entry.parent_fd))
    if kind == stat.S_IFREG:
        return (kind, status.st_size, status.st_mtime, _file_mode(status.st_mode))
    return (kind,)


def _extract(
    archive: tarfile.TarFile,
    member: tarfile.TarInfo,
    root_fd: int,
    path: str,
    before: Mapping[str, Fingerprint],
    *,
    suffix: str = "",
) -> str:
    """Creates an entry under a temporary name, renames it into place and returns its path."""
    name = os.path.basename(path)
    with open_parent(root_fd, path) as fd:
        if member.isdir() and (old := _lstat(name, fd)) and stat.S_ISDIR(old.st_mode):
            return path
        temporary = f".maxwell-{secrets.token_hex(8)}"
        try:
            _create(archive, member, fd, temporary)
            # Check after the copy, which can be slow, so that edits made during it are detected.
            if (old := _lstat(name, fd)) is not None:
                local = TreeEntry(path, fd, name, old)
                with suppress(OSError):  # Only root can preserve another user's ownership.
                    os.chown(temporary, old.st_uid, old.st_gid, dir_fd=fd, follow_symlinks=False)
                if stat.S_IFMT(old.st_mode) != _fingerprint(member)[0]:
                    _remove_unchanged(local, root_fd, before)
                elif suffix and _is_modified(local, before):
                    saved = _save_conflict(fd, temporary, name, suffix)
                    return os.path.join(os.path.dirname(path), saved)
            os.rename(temporary, name, src_dir_fd=fd, dst_dir_fd=fd)
        except BaseException:
            with suppress(OSError):
                (os.rmdir if member.isdir() else os.unlink)(temporary, dir_fd=fd)
            raise
    return path


def _lstat(name: str, parent_fd: int) -> os.stat_result | None:
    try:
        return os.lstat(name, dir_fd=parent_fd)
    except FileNotFoundError:
        return None


def _is_modified(local: TreeEntry, before: Mapping[str, Fingerprint]) -> bool:
    """Returns whether a local entry changed after submission. Ignores Python bytecode caches."""
    is_cache = local.name.endswith(".pyc") and "__pycache__" in local.path.split("/")
    return not is_cache and before.get(local.path) != local_fingerprint(local)


def _save_conflict(parent_fd: int, temporary: str, name: str, suffix: str) -> str:
    """Saves a conflicting file under an unused name, and returns that name.

    If an identical copy already exists, the new file is deleted instead.
    """
    candidate = name
    for number in itertools.count(1):
        if _lstat(candidate, parent_fd) is None:
            os.rename(temporary, candidate, src_dir_fd=parent_fd, dst_dir_fd=parent_fd)
            break
        if is_identical(parent_fd, temporary, candidate):
            os.unlink(temporary, dir_fd=parent_fd)
            break
        candidate = f"{name}.{suffix}" if number == 1 else f"{name}.{suffix}-{number}"
    return candidate


def _create(archive: tarfile.TarFile, member: tarfile.TarInfo, parent_fd: int, name: str) -> None:
    if member.isdir():
        os.mkdir(name, member.mode & 0o777 | 0o700, dir_fd=parent_fd)
        return
    if member.issym():
        os.symlink(member.linkname, name, dir_fd=parent_fd)
        return
    content = archive.extractfile(member)  # Also resolves hard links in older archives.
    if content is None:
        raise OSError(errno.EINVAL, SPECIAL_FILE)
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent_fd)
    with content, os.fdopen(fd, "wb") as file:
        shutil.copyfileobj(content, file)
        file.flush()
        with suppress(OSError, OverflowError):  # Not every file system stores these.
            os.fchmod(fd, _file_mode(member.mode))
            os.utime(fd, (member.mtime, member.mtime))


def _remove_unchanged(top: TreeEntry, root_fd: int, before: Mapping[str, Fingerprint]) -> None:
    """Removes a file or tree that the job replaced, unless it differs from what was submitted."""

    def check(entry: TreeEntry) -> str:
        if before.get(entry.path) != local_fingerprint(entry):
            raise OSError(errno.EEXIST, _CONFLICT)
        return entry.path

    def fail(_path: str, error: OSError) -> None:
        raise error

    paths = [check(top)]
    if stat.S_ISDIR(top.status.st_mode):
        with open_directory(top.name, top.parent_fd) as fd:
            paths += map(check, walk(fd, fail, prefix=f"{top.path}/"))
    for path in reversed(paths):
        remove = os.rmdir if before[path][0] == stat.S_IFDIR else os.unlink
        with open_parent(root_fd, path) as fd:
            remove(os.path.basename(path), dir_fd=fd)
