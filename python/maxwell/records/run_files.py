"""Opens the files below a directory that may come from another user or machine."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import ExitStack
from typing import TYPE_CHECKING, BinaryIO, Final, Self

import msgspec

from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_FILE_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC


class RunFiles:
    """Reads only regular files inside a directory, follows no link there, and writes nothing.

    Names are relative and use `/`. Every method raises `ConfigError` (MX1002) for an entry that
    exists but cannot be read in this way.

    Attributes:
        copies: the temporary copies that readers share, by the name of the original.
        cleanup: removes them on `close`.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.copies: Final[dict[str, Path]] = {}
        self.cleanup: Final = ExitStack()
        try:
            self._directories = {"": os.open(path, _DIRECTORY_FLAGS)}
            """Each stays open, because a run has few directories but a log for every task."""
        except OSError as error:
            raise self.error("", error.strerror) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        while self._directories:
            os.close(self._directories.popitem()[1])
        self.cleanup.close()

    def open(self, name: str, bytes_max: int | None = None) -> BinaryIO | None:
        """Opens a file of at most `bytes_max`; returns None if it does not exist."""
        folder, _, leaf = name.rpartition("/")
        try:
            parent = self._directory(folder)
            # Merely opening a device can have effects.
            self._check(name, os.lstat(_component(leaf), dir_fd=parent), bytes_max)
            descriptor = os.open(leaf, _FILE_FLAGS, dir_fd=parent)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise self.error(name, error.strerror) from error
        try:
            self._check(name, os.fstat(descriptor), bytes_max)
        except ConfigError:
            os.close(descriptor)
            raise
        return os.fdopen(descriptor, "rb")

    def require(self, name: str, bytes_max: int | None = None) -> BinaryIO:
        """Like `open`, for a file that must exist."""
        if (file := self.open(name, bytes_max)) is None:
            raise self.error(name, os.strerror(errno.ENOENT))
        return file

    def read(self, name: str, bytes_max: int) -> bytes | None:
        """Returns the content of a file, or None if it does not exist."""
        if (file := self.open(name, bytes_max)) is None:
            return None
        with file:
            try:
                return file.read(bytes_max)
            except OSError as error:
                raise self.error(name, error.strerror) from error

    def decode[T](self, name: str, data: bytes, kind: type[T]) -> T:
        """Decodes the JSON that was read from a file."""
        try:
            return msgspec.json.decode(data, type=kind)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise self.error(name, error) from error

    def names(self, folder: str) -> list[str]:
        """Returns the sorted entries of a directory; none if it does not exist."""
        try:
            return sorted(os.listdir(self._directory(folder)))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise self.error(folder, error.strerror) from error

    def error(self, name: str, problem: object) -> ConfigError:
        """Returns the error for an entry that is unreadable or damaged."""
        return ConfigError(
            f"failed to read {self.path / name}: {problem}",
            code="MX1002",
            hint="pass the directory that `maxwell run --tasks` printed, or a complete copy of it",
        )

    def _check(self, name: str, status: os.stat_result, bytes_max: int | None) -> None:
        if stat.S_ISLNK(status.st_mode):
            raise self.error(name, "it is a symbolic link")
        if not stat.S_ISREG(status.st_mode):
            raise self.error(name, "it is not a regular file")
        if bytes_max is not None and status.st_size > bytes_max:
            raise self.error(name, f"it is larger than {bytes_max:,} bytes")

    def _directory(self, folder: str) -> int:
        if not self._directories:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        if folder not in self._directories:
            path = ""
            for part in folder.split("/"):
                parent, path = self._directories[path], os.path.join(path, _component(part))
                if path not in self._directories:
                    self._directories[path] = _open_directory(part, parent)
        return self._directories[folder]


def _open_directory(name: str, parent: int) -> int:
    try:
        return os.open(name, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=parent)
    except NotADirectoryError as error:
        raise OSError(errno.ENOTDIR, f"{name} is a file or a symbolic link") from error


def _component(name: str) -> str:
    if name in {"", ".", ".."} or "\0" in name:
        raise OSError(errno.EINVAL, "it is not a path inside the directory")
    return name
