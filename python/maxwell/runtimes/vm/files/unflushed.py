"""Makes a change set survive a power failure, so that the VM's disk can be deleted."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import open_directory, open_parent
from maxwell.util.syscalls import syncfs

if TYPE_CHECKING:
    from maxwell.util.file_trees.write_back.writer import WriteBack

FSYNCS_MAX: Final = 256
"""More entries are flushed with one `syncfs`, which also waits for other processes' data."""


class UnflushedEntries:
    """The entries of one share that have changed since the last flush."""

    def __init__(self, writer: WriteBack) -> None:
        self._writer = writer
        self._paths: set[str] = set()
        self._file_by_device: dict[int, str] = {}

    def add(self, path: str) -> None:
        """Notes an entry and its parents, which may have been recreated for it."""
        while path and len(self._paths) <= FSYNCS_MAX:
            self._paths.add(path)
            path = os.path.dirname(path)

    def add_device(self, path: str, parent_fd: int) -> None:
        """Notes the file system of a file, which may be mounted below the share."""
        self._file_by_device[os.fstat(parent_fd).st_dev] = path

    def flush(self) -> None:
        """Waits until the entries are on the host's storage. Raises OSError if they may not be."""
        if not self._paths:
            return
        with open_directory(self._writer.root) as root:
            try:
                if len(self._paths) > FSYNCS_MAX:
                    self._flush_file_systems(root)
                else:
                    self._flush_entries(root)
            except PermissionError:  # The job has made a file unreadable.
                self._flush_file_systems(root)
        self._paths.clear()
        self._file_by_device.clear()

    def _flush_entries(self, root: int) -> None:
        for path in map(self._writer.baseline.host_path, sorted(self._paths, reverse=True)):
            with (
                suppress(FileNotFoundError, NotADirectoryError),
                open_parent(root, path, create=False) as parent,
            ):
                _flush_entry(parent, os.path.basename(path))
        _flush_entry(root, ".")

    def _flush_file_systems(self, root: int) -> None:
        syncfs(root)
        self._file_by_device.pop(os.fstat(root).st_dev, None)
        for path in map(self._writer.baseline.host_path, self._file_by_device.values()):
            with open_parent(root, path, create=False) as parent:
                syncfs(parent)


def _flush_entry(parent_fd: int, name: str) -> None:
    if stat.S_IFMT(os.lstat(name, dir_fd=parent_fd).st_mode) not in {stat.S_IFREG, stat.S_IFDIR}:
        return  # A symlink is flushed with its directory.
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent_fd)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in {errno.EINVAL, errno.EOPNOTSUPP}:  # Not every file system has it.
            raise
    finally:
        os.close(fd)
