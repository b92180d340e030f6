"""Writes a file that gets a name only when it is complete."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.user_file_io import write_content

if TYPE_CHECKING:
    from pathlib import Path

_TMPFILE_UNSUPPORTED: Final = frozenset({errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL})
_COPIED_ATTRIBUTES: Final = ("user.", "system.posix_acl_access")
"""Other attributes, such as capabilities, must not apply to content from a job."""


def temporary_name() -> str:
    """Returns an unused name for a directory entry."""
    return f".maxwell-{os.urandom(8).hex()}"


class StagedFile:
    """A new file in a directory.

    With `O_TMPFILE`, the kernel removes an unfinished file even if this process is killed. On file
    systems without it, the file has a temporary name from the start.

    Attributes:
        parent_fd: the directory, which stays open until `close`.
    """

    def __init__(self, parent_fd: int) -> None:
        self._name = ""
        self.parent_fd = os.dup(parent_fd)
        try:
            self._fd = self._create()
        except OSError:
            os.close(self.parent_fd)
            raise

    def _create(self) -> int:
        try:
            return os.open(".", os.O_RDWR | os.O_TMPFILE, 0o600, dir_fd=self.parent_fd)
        except OSError as error:
            if error.errno not in _TMPFILE_UNSUPPORTED:
                raise
        self._name = temporary_name()
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        return os.open(self._name, flags, 0o600, dir_fd=self.parent_fd)

    def write(self, data: memoryview) -> None:
        while data:
            data = data[os.write(self._fd, data) :]

    def read(self, bytes_max: int) -> bytes:
        """Returns the start of the content."""
        return os.pread(self._fd, min(bytes_max, os.fstat(self._fd).st_size), 0)

    def replace(self, content: bytes) -> None:
        os.ftruncate(self._fd, os.lseek(self._fd, 0, os.SEEK_SET))
        self.write(memoryview(content))

    def copy(self, source: Path) -> None:
        """Takes the content of a file, preserving sparse regions."""
        write_content(source, self._fd)

    def inherit(self, name: str) -> None:
        """Copies the owner and access control list of the file that this one will replace."""
        original = f"/proc/self/fd/{self.parent_fd}/{name}"
        with suppress(OSError):  # Only root can preserve another user's ownership.
            status = os.lstat(original)
            os.fchown(self._fd, status.st_uid, status.st_gid)
        with suppress(OSError):  # Not every file system has attributes.
            for key in os.listxattr(original, follow_symlinks=False):
                if key.startswith(_COPIED_ATTRIBUTES):
                    os.setxattr(self._fd, key, os.getxattr(original, key, follow_symlinks=False))

    def finish(self, mode: int, mtime_ns: int) -> None:
        """Sets the metadata."""
        if self._name:
            os.fsync(self._fd)  # Network file systems report a full disk only now.
        with suppress(OSError):  # Not every file system stores these.
            os.utime(self._fd, ns=(mtime_ns, mtime_ns))
            os.fchmod(self._fd, mode)

    def create_as(self, name: str) -> bool:
        """Tries to give the file an unused name in one step, so that a crash leaves no trace."""
        if not self._name:
            with suppress(FileExistsError):
                os.link(f"/proc/self/fd/{self._fd}", name, dst_dir_fd=self.parent_fd)
                return True
        return False

    def link_temporarily(self) -> str:
        """Returns the file's temporary name, which the caller renames."""
        if not self._name:
            self._name = temporary_name()
            os.link(f"/proc/self/fd/{self._fd}", self._name, dst_dir_fd=self.parent_fd)
        return self._name

    def close(self) -> None:
        """Closes the file, and removes it unless it has been renamed."""
        if self._name:
            with suppress(OSError):
                os.unlink(self._name, dir_fd=self.parent_fd)
        os.close(self.parent_fd)
        with suppress(OSError):
            os.close(self._fd)
