"""A private copy of an archive that one job after another uses.

Only what a job has changed is saved and restored. Unlike an overlay mount, this needs no privilege.
A job cannot hide a change, because it cannot set a file's `st_ctime`.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from itertools import accumulate, groupby
from typing import TYPE_CHECKING

from maxwell.file_trees.archive.directory_tarball import file_mode
from maxwell.file_trees.archive.directory_walk import open_directory, open_parent, remove_tree
from maxwell.file_trees.archive.index import members_of
from maxwell.file_trees.write_back.archive_reader import nanoseconds

if TYPE_CHECKING:
    from pathlib import Path
    from tarfile import TarInfo


class ReusableTree:
    """Fills the empty directory `path` from `source`. Methods raise `OSError`.

    Attributes:
        changed: the paths that differed from the archive at the last `scan`, if there was one.
    """

    def __init__(self, source: Path, path: Path) -> None:
        self.source, self.path, self.members = source, path, members_of(source)
        self.changed: set[str] | None = {*self.members}
        self._stamps = {"": _stamp(str(path), None)}
        self._extract()

    def scan(self) -> set[str]:
        """Returns the changed paths and their parents, without the contents of new directories."""
        changed = {*self.members}

        def visit(directory: str, parent_fd: int | None, prefix: str) -> None:
            with open_directory(directory, parent_fd) as fd:
                for name in os.listdir(fd):
                    if self._stamps.get(path := prefix + name) != _stamp(name, fd):
                        changed.add(path)
                        continue
                    changed.remove(path)
                    if self.members[path].isdir():
                        visit(name, fd, f"{path}/")

        if self._stamps[""] == _stamp(str(self.path), None):
            visit(str(self.path), None, "")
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
        paths = sorted(self.members.keys() & (self.changed or ()))
        with self.source.open("rb") as archive, open_directory(self.path) as root:
            for parent, group in groupby(paths, os.path.dirname):
                with open_parent(root, os.path.join(parent, "entry"), create=False) as fd:
                    for path in group:
                        name = os.path.basename(path)
                        _create(self.members[path], archive.fileno(), name, fd)
                        self._stamps[path] = _stamp(name, fd)
        self.changed = None


def _create(member: TarInfo, archive_fd: int, name: str, parent_fd: int) -> None:
    if member.isdir():
        os.mkdir(name, member.mode & 0o777 | stat.S_IRWXU, dir_fd=parent_fd)
    elif member.issym():
        os.symlink(member.linkname, name, dir_fd=parent_fd)
    else:
        fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent_fd)
        try:
            offset, end = member.offset_data, member.offset_data + member.size
            while offset < end and (sent := os.sendfile(fd, archive_fd, offset, end - offset)):
                offset += sent
            if offset < end or not member.isfile():
                raise OSError(errno.EIO, "invalid archive member", member.name)
            os.fchmod(fd, file_mode(member.mode))
            os.utime(fd, ns=(nanoseconds(member.mtime), nanoseconds(member.mtime)))
        finally:
            os.close(fd)


def _stamp(name: str, parent_fd: int | None) -> int:
    """Identifies a version of an entry. That of a directory does not depend on its contents."""
    status = os.lstat(name, dir_fd=parent_fd)
    version: tuple[object, ...] = status.st_size, status.st_mtime_ns, status.st_ctime_ns
    if stat.S_ISDIR(status.st_mode):
        version = status.st_uid, status.st_gid
        with suppress(OSError), open_directory(name, parent_fd) as fd:
            version += tuple(os.listxattr(fd))
    return hash((status.st_ino, status.st_mode, version))
