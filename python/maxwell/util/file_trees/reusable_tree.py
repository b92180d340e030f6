"""A private copy of an archive that one job after another uses.

Only what a job has changed is saved and restored. Unlike an overlay mount, this needs no privilege.
A job cannot hide a change, because it cannot set a file's `st_ctime`.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from itertools import accumulate
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_tarball import file_mode
from maxwell.util.file_trees.archive.directory_walk import (
    DIRECTORY_FLAGS,
    open_directory,
    open_parent,
    remove_tree,
)
from maxwell.util.file_trees.archive.index import members_of
from maxwell.util.file_trees.write_back.archive_reader import nanoseconds

if TYPE_CHECKING:
    from pathlib import Path
    from tarfile import TarInfo

_version: Final = attrgetter("st_ino", "st_mode", "st_size", "st_mtime_ns", "st_ctime_ns")


class ReusableTree:
    """Fills the empty directory `path` from `source`. Methods raise `OSError`.

    Attributes:
        changed: the paths that differed from the archive at the last `scan`, if there was one.
    """

    def __init__(self, source: Path, path: Path) -> None:
        self.source, self.path, self.members = source, path, members_of(source)
        self.changed: set[str] | None = {*self.members}
        self._files: dict[str, dict[str, int]] = {}
        """The versions of each directory's files and symlinks, by name."""
        self._directories: dict[str, int] = {}  # The `_directory_version` of each, by path.
        self._extract()

    def scan(self) -> set[str]:
        """Returns the changed paths and their parents, without the contents of new directories.

        It also sets `changed`, unless the root directory was replaced or has other permissions.
        """
        changed = {*self.members}  # `visit` removes those that it finds intact, and adds new ones.

        def visit(directory: str, fd: int) -> None:
            files, prefix = self._files[directory], directory and f"{directory}/"
            for name in os.listdir(fd):
                path = prefix + name
                if name in files and files[name] == hash(_version(os.lstat(name, dir_fd=fd))):
                    changed.remove(path)
                    continue
                changed.add(path)
                if path in self._directories:
                    try:
                        child = os.open(name, DIRECTORY_FLAGS, dir_fd=fd)
                    except OSError:
                        continue
                    try:
                        if self._directories[path] == _directory_version(child):
                            changed.remove(path)
                            visit(path, child)
                    finally:
                        os.close(child)

        with open_directory(self.path) as root:
            if self._directories[""] == _directory_version(root):
                visit("", root)
                self.changed = changed
        return {part for path in changed for part in accumulate(path.split("/"), "{}/{}".format)}

    def reset(self, path: Path) -> None:
        """Moves the tree, and undoes the changes that `scan` found."""
        assert self.changed is not None
        self.path = self.path.rename(path)
        for name in self.changed:
            if os.path.dirname(name) not in self.changed:
                remove_tree(path / name)
                if os.path.lexists(path / name):
                    raise OSError(errno.EEXIST, "cannot be removed", name)
        self._extract()

    def _extract(self) -> None:
        missing: dict[str, list[tuple[str, TarInfo]]] = {"": []}
        for path in sorted(self.members.keys() & (self.changed or ())):
            parent, _, name = path.rpartition("/")
            missing.setdefault(parent, []).append((name, member := self.members[path]))
            if member.isdir():
                missing[path] = []
        with self.source.open("rb") as archive, open_directory(self.path) as root:
            for parent, entries in missing.items():
                files = self._files.setdefault(parent, {})
                with open_parent(root, os.path.join(parent, "entry"), create=False) as fd:
                    self._directories[parent] = _directory_version(fd)
                    for name, member in entries:
                        if member.isdir():
                            os.mkdir(name, member.mode & 0o777 | stat.S_IRWXU, dir_fd=fd)
                        else:
                            status = _create(member, archive.fileno(), name, fd)
                            files[name] = hash(_version(status))
        self.changed = None


def _create(member: TarInfo, archive_fd: int, name: str, parent_fd: int) -> os.stat_result:
    if member.issym():
        os.symlink(member.linkname, name, dir_fd=parent_fd)
        return os.lstat(name, dir_fd=parent_fd)
    mode, mtime_ns = file_mode(member.mode), nanoseconds(member.mtime)
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=parent_fd)
    try:
        offset, end = member.offset_data, member.offset_data + member.size
        while offset < end and (sent := os.sendfile(fd, archive_fd, offset, end - offset)):
            offset += sent
        if offset < end or not member.isfile():
            raise OSError(errno.EIO, "invalid archive member", member.name)
        os.utime(fd, ns=(mtime_ns, mtime_ns))
        if stat.S_IMODE((status := os.fstat(fd)).st_mode) == mode:
            return status
        os.fchmod(fd, mode)  # The umask has removed some permissions.
        return os.fstat(fd)
    finally:
        os.close(fd)


def _directory_version(fd: int) -> int:
    """Identifies a directory and its permissions, whatever its contents."""
    status, attributes = os.fstat(fd), ()
    with suppress(OSError):
        attributes = os.listxattr(fd)
    return hash((status.st_ino, status.st_mode, status.st_uid, status.st_gid, *attributes))
