"""Extracts the one file or directory that a user has requested from a job, as `docker cp` does.

The job can forge the archive, so the request alone determines the top-level name.
"""

from __future__ import annotations

import errno
import os
import stat
import tarfile
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import (
    is_internal_link,
    open_directory,
    open_parent,
)
from maxwell.util.file_trees.archive.skipped_paths import OUTSIDE_LINK, SPECIAL_FILE
from maxwell.util.file_trees.archive.untrusted import (
    checked_headers,
    checked_path,
    require_end_marker,
)
from maxwell.util.file_trees.write_back.archive_reader import member_type, put_member
from maxwell.util.file_trees.write_back.baseline import Baseline, read_fingerprint
from maxwell.util.file_trees.write_back.git.layout import fold
from maxwell.util.file_trees.write_back.policy import Policy
from maxwell.util.file_trees.write_back.report import Refusal
from maxwell.util.file_trees.write_back.writer import WriteBack

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.util.file_trees.write_back.report import Report

ENTRIES_MAX: Final = 500_000
"""Each entry takes about 1 KiB of memory."""
_NAME_BYTES_MAX: Final = 128 << 20
"""The length of all paths and link targets, which allows 256 bytes for each entry."""
_POLICY: Final = Policy(
    "copy", applies_deletions=False, guards_settings=True, continues_repositories=False
)


class Destination:
    """The local end of a copy.

    Args:
        path: an existing directory to copy into, or the path of the copy.
        requested: the top-level name that the archive must have.

    Attributes:
        directory: the directory that is written.
    """

    def __init__(self, path: str, requested: str) -> None:
        self._path, self._requested = path, requested
        if os.path.isdir(path):
            directory, self._name = path, requested
        else:
            directory, self._name = Path(path).parent, Path(path).name
        self.directory: Final = os.path.realpath(directory, strict=True)
        self._needs_directory = path.endswith(("/", "/.")) and not os.path.isdir(path)
        self._is_link = os.path.islink(path) and not os.path.isdir(path)

    def extract(self, file: IO[bytes], report: Report) -> None:
        """Writes the copy, replacing each existing file atomically.

        Raises:
            OSError: `filename` cannot be written.
            tarfile.TarError: the archive is invalid. Nothing has been written.
        """
        with open_checked(file, self._requested) as (archive, found):
            if self._needs_directory and not found[""].isdir():
                raise OSError(errno.ENOTDIR, "Not an existing directory", self._path)
            if self._is_link:  # A job may have created it.
                raise OSError(
                    errno.EINVAL, "Is a symlink; remove it or name its target", self._path
                )
            members = {os.path.normpath(f"{self._name}/{inner}"): m for inner, m in found.items()}
            members.pop(".", None)
            writer = WriteBack(self.directory, self._baseline(members), _POLICY, report)
            protected = self._write(archive, members, writer)
            self._finish_directories(members, writer.baseline)
        if protected is not None:
            reason = "git's files are protected; everything else was copied"
            raise OSError(errno.EPERM, reason, os.path.join(self.directory, protected.path))

    def _baseline(self, members: dict[str, tarfile.TarInfo]) -> Baseline:
        """Marks existing entries as replaceable, except in `.git`. Fails if a type differs."""
        baseline, directories = Baseline(), {""}
        for path, member in members.items():
            parent, name = os.path.split(path)
            if parent not in directories or fold(name) == ".git" or member.isdev():
                continue
            full_path = os.path.join(self.directory, path)
            if (current := read_fingerprint(full_path)) is None:
                continue
            if stat.S_ISDIR(current.mode) != member.isdir():
                code = errno.ENOTDIR if member.isdir() else errno.EISDIR
                raise OSError(code, os.strerror(code), full_path)
            if member.isdir():
                directories.add(path)
            elif stat.S_IFMT(current.mode) not in (stat.S_IFREG, stat.S_IFLNK):
                raise OSError(errno.EINVAL, f"Is a {SPECIAL_FILE}", full_path)
            baseline.copied[os.fsencode(path)] = current
        return baseline

    def _write(
        self, archive: tarfile.TarFile, members: dict[str, tarfile.TarInfo], writer: WriteBack
    ) -> Refusal | None:
        """Writes the permitted members, and returns a refusal that makes the copy incomplete."""
        protected, path = None, ""
        try:
            for path, member in members.items():
                if (refusal := self._refusal(path, member, writer)) is None:
                    put_member(archive, member, path, member.mode & 0o777, writer)
                elif path == self._name:
                    raise OSError(errno.EPERM, refusal.reason)
                else:
                    writer.report.add("not copied", refusal.reason, refusal.path)
                    protected = refusal if refusal.is_protected else protected
        except OSError as error:
            if path != self._name:
                error.strerror = f"{error.strerror}; the copy stopped there and is incomplete"
            error.filename = os.path.join(self.directory, path)
            raise
        return protected

    def _refusal(self, path: str, member: tarfile.TarInfo, writer: WriteBack) -> Refusal | None:
        if member.isdev():
            return Refusal(SPECIAL_FILE, path)
        inner = path.removeprefix(f"{self._name}/")
        if member.issym() and (path == self._name or not is_internal_link(inner, member.linkname)):
            return Refusal(OUTSIDE_LINK, path)
        if path == self._name and writer.filter.completes_repository(path):
            return Refusal("it would complete a bare git repository", path)
        return writer.filter.refusal(path, member_type(member))

    def _finish_directories(self, members: dict[str, tarfile.TarInfo], baseline: Baseline) -> None:
        """Sets the modes and times of new directories, children first."""
        created = baseline.written.keys() - baseline.copied.keys()
        with open_directory(self.directory) as root:
            for path, member in reversed(members.items()):
                if member.isdir() and os.fsencode(path) in created:
                    host_path = baseline.host_path(path)
                    with (
                        suppress(OSError),  # Not every file system stores these.
                        open_parent(root, host_path, create=False) as parent,
                        open_directory(os.path.basename(host_path), parent) as fd,
                    ):
                        os.utime(fd, (member.mtime, member.mtime))
                        inherited = os.fstat(fd).st_mode & stat.S_ISGID
                        os.fchmod(fd, inherited | member.mode & 0o1777)


@contextmanager
def open_checked(
    file: IO[bytes], name: str
) -> Generator[tuple[tarfile.TarFile, dict[str, tarfile.TarInfo]]]:
    """Yields an archive of the tree `name`, and its members by their paths below that.

    Raises:
        tarfile.TarError: it is invalid or incomplete, or has other members.
    """
    file.flush()
    file.seek(0)
    for count, _ in enumerate(checked_headers(Path(f"/proc/self/fd/{file.fileno()}")), 1):
        if count > ENTRIES_MAX:
            raise tarfile.TarError(f"more than {ENTRIES_MAX:,} entries")
    try:
        with tarfile.open(None, "r:", file) as archive:
            members = _members(archive, name)
            require_end_marker(file, archive)
            yield archive, members
    except (ValueError, OverflowError) as error:
        raise tarfile.TarError(f"invalid header: {error}") from error


def _members(archive: tarfile.TarFile, name: str) -> dict[str, tarfile.TarInfo]:
    members: dict[str, tarfile.TarInfo] = {}
    name_bytes = 0
    for member in archive:
        checked_path(member)
        top, _, inner = member.name.partition("/")
        parent = members.get(os.path.dirname(inner))
        is_placed = bool(parent and parent.isdir()) if inner else top != "." or member.isdir()
        if top != name or inner in members or not is_placed:
            raise tarfile.TarError(f"unexpected entry {member.name[:80]!r}")
        member.pax_headers, member.uname, member.gname = {}, "", ""  # These could be large.
        name_bytes += len(member.name) + len(member.linkname)
        if name_bytes > _NAME_BYTES_MAX:
            raise tarfile.TarError(f"its paths exceed {_NAME_BYTES_MAX >> 20} MiB")
        members[inner] = member
    if not members:
        raise tarfile.TarError("empty archive")
    return members
