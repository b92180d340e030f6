"""Records the versions of host files that a job may replace or delete."""

from __future__ import annotations

import os
import stat
import zlib
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

if TYPE_CHECKING:
    from pathlib import Path

_TIME_TOLERANCE_NS: Final = 1_000
"""A job's archive stores times as floats, which changes them by a fraction of this."""


class Fingerprint(NamedTuple):
    """Identifies a version of an entry. Checkpoints store the fields in this order."""

    mode: int
    size: int = 0
    mtime_ns: int = 0
    identity: int = 0
    """The checksum of a symlink's target. For a file, the inode number, or 0 if the fingerprint
    must also match a copy of the directory on another node."""

    def matches(self, other: Fingerprint | None) -> bool:
        """Returns whether the type and content are the same. Permissions are ignored."""
        return (
            other is not None
            and stat.S_IFMT(self.mode) == stat.S_IFMT(other.mode)
            and (self.size, self.identity) == (other.size, other.identity)
            and abs(self.mtime_ns - other.mtime_ns) < _TIME_TOLERANCE_NS
        )


def fingerprint(status: os.stat_result, target: bytes = b"", *, inode: bool = False) -> Fingerprint:
    """Returns the fingerprint of an entry. `target` is the target of a symlink."""
    if stat.S_ISREG(status.st_mode):
        mtime_ns = max(-(1 << 63), min(status.st_mtime_ns, (1 << 63) - 1))
        return Fingerprint(status.st_mode, status.st_size, mtime_ns, status.st_ino if inode else 0)
    return Fingerprint(status.st_mode, len(target), 0, zlib.crc32(target))


def read_fingerprint(
    name: str | Path, parent_fd: int | None = None, *, inode: bool = False
) -> Fingerprint | None:
    """Returns the fingerprint of a directory entry, or None if it does not exist."""
    try:
        status = os.lstat(name, dir_fd=parent_fd)
        is_link = stat.S_ISLNK(status.st_mode)
        target = os.readlink(os.fsencode(name), dir_fd=parent_fd) if is_link else b""
        return fingerprint(status, target, inode=inode)
    except FileNotFoundError:
        return None


def is_bytecode_cache(path: str) -> bool:
    """Returns whether a path is a `__pycache__` directory or an entry of one."""
    return "__pycache__" in path.split("/")[-2:]


class Baseline(msgspec.Struct):
    """The versions of a directory's entries that the job has received or sent, by relative path."""

    copied: dict[bytes, Fingerprint] = {}
    """The entries that were copied in."""
    written: dict[bytes, Fingerprint] = {}
    """The entries that were written back and have not been deleted."""
    renamed: dict[bytes, bytes] = {}
    """The host names of entries that were saved under another name because of a conflict."""
    protected: set[bytes] = set()
    """The paths that are never written back, in lower case for case-insensitive file systems."""
    absent: set[bytes] = set()
    """The copied or written entries that may be missing without the user having deleted them."""
    root: bytes = b""
    """The directory that a VM wrote to. Empty in a checkpoint that does not record `absent`."""
    patterns: tuple[str, ...] = ()
    """The exclusion patterns with which the job started."""

    def is_unchanged(self, path: str, current: Fingerprint) -> bool:
        """Returns whether a host entry is a version that the job has seen.

        Python's bytecode caches are always replaceable, since parallel jobs write the same ones.
        """
        if path.endswith(".pyc") and is_bytecode_cache(path):
            return True
        key = os.fsencode(path)
        return current.matches(self.written.get(key)) or current.matches(self.copied.get(key))

    def expects(self, path: str, *, is_directory: bool) -> bool:
        """Returns whether the host has such an entry, unless the user or another job deleted it."""
        versions, parent = self.versions(path), os.path.dirname(path)
        return (
            bool(versions)
            and stat.S_ISDIR(versions[0].mode) == is_directory
            and os.fsencode(path) not in self.absent
            and not is_bytecode_cache(path)
            and self.host_path(parent) == parent  # A directory with a conflict name starts empty.
        )

    def versions(self, path: str) -> list[Fingerprint]:
        """Returns the versions of an entry that the job has seen, newest first."""
        key = os.fsencode(path)
        return [known[key] for known in (self.written, self.copied) if key in known]

    def host_path(self, path: str) -> str:
        """Returns where a job's entry is stored, which differs below a conflict."""
        if not self.renamed:
            return path
        parts = os.fsencode(path).split(b"/")
        names = (self.renamed.get(b"/".join(parts[: n + 1]), name) for n, name in enumerate(parts))
        return os.fsdecode(b"/".join(names))

    def exists(self, root: str, path: str) -> bool:
        """Returns whether the host has anything where a job's entry is stored."""
        return os.path.lexists(os.path.join(root, self.host_path(path)))

    def was_deleted(self, root: str, path: str, version: Fingerprint) -> bool:
        """Returns whether this file or symlink was written back before, and the user deleted it."""
        return (
            version.matches(self.written.get(os.fsencode(path)))
            and self.expects(path, is_directory=False)
            and self.host_path(path) == path
            and not self.exists(root, path)
        )

    def resume(self, root: str) -> None:
        """Adapts to a directory that may be a fresh copy, without what has been written back."""
        for key in sorted(self.renamed):
            if not self.exists(root, os.fsdecode(key)):
                del self.renamed[key]
        if self.root == os.fsencode(root):
            return  # A fresh copy always has another path.
        written, copied = self.written.keys(), self.copied.keys()
        # A fresh copy lacks what was only written back, so its absence is no deletion by the user.
        uncertain = written - copied if self.root else written | copied
        self.absent |= {key for key in uncertain if not self.exists(root, os.fsdecode(key))}
        self.root = os.fsencode(root)
