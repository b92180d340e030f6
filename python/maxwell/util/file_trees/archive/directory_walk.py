"""Directory traversal for untrusted trees: uses file descriptors and never follows a symlink."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.util.user_file_io import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from pathlib import Path

DEPTH_MAX: Final = 256
PATH_BYTES_MAX: Final = 4_095
DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class TreeEntry(NamedTuple):
    """A directory entry. `parent_fd` is valid until the walk advances."""

    path: str
    parent_fd: int
    name: str
    status: os.stat_result


@contextmanager
def open_directory(path: Path | str, parent_fd: int | None = None) -> Generator[int]:
    """Opens a directory; fails if the last path component is a symlink."""
    fd = os.open(path, DIRECTORY_FLAGS, dir_fd=parent_fd)
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def open_parent(root_fd: int, path: str, *, create: bool = True) -> Generator[int]:
    """Opens the parent of a path below a root, by default creating missing directories."""
    parts = path.split("/")
    if {"", ".", ".."} & set(parts) or "\0" in path:
        raise OSError(errno.EINVAL, "invalid path")
    fd = os.dup(root_fd)
    try:
        for name in parts[:-1]:
            try:
                fd = _enter(fd, name)
            except FileNotFoundError:
                if not create:
                    raise
                os.mkdir(name, dir_fd=fd)
                fd = _enter(fd, name)
        yield fd
    finally:
        os.close(fd)


def walk(
    fd: int,
    on_error: Callable[[str, OSError], None],
    *,
    prefix: str = "",
    state: os.stat_result | None = None,
    is_excluded: Callable[[TreeEntry], bool] | None = None,
) -> Generator[TreeEntry]:
    """Yields a tree in sorted order, each directory before its contents.

    Args:
        fd: the root of the tree.
        on_error: called for each path that is skipped.
        prefix: prepended to every path.
        state: the node's state directory, which is skipped because it holds secrets.
        is_excluded: selects entries that are skipped silently, with their contents.
    """
    for name in sorted(os.listdir(fd)):
        path = prefix + name
        try:
            if path.count("/") >= DEPTH_MAX or len(os.fsencode(path)) > PATH_BYTES_MAX:
                raise OSError(errno.ENAMETOOLONG, "path too long or too deeply nested")
            status = os.lstat(name, dir_fd=fd)
            if state is not None and os.path.samestat(status, state):
                raise OSError(errno.EPERM, "the node's state directory")
            entry = TreeEntry(path, fd, name, status)
            if is_excluded is not None and is_excluded(entry):
                continue
            yield entry
            if stat.S_ISDIR(status.st_mode):
                with open_directory(name, fd) as child:
                    yield from walk(
                        child, on_error, prefix=f"{path}/", state=state, is_excluded=is_excluded
                    )
        except OSError as error:
            on_error(path, error)


def is_internal_link(path: str, target: str) -> bool:
    """Returns whether a symlink stays inside its tree.

    `..` is accepted only at the start: after another symlink it could lead anywhere.

    >>> [is_internal_link("a/b", to) for to in ("../c", "../../c", "/c", "link/../c")]
    [True, False, False, False]
    """
    parts = [part for part in target.split("/") if part not in ("", ".")]
    levels = parts.count("..")
    return not os.path.isabs(target) and levels <= path.count("/") and ".." not in parts[levels:]


def is_identical(parent_fd: int, first: str, second: str) -> bool:
    """Returns whether two files or symlinks are readable, and equal in content and execute bit."""

    def opener(name: str, flags: int) -> int:
        return os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent_fd)

    def summary(name: str) -> tuple[int, int, int]:
        status = os.lstat(name, dir_fd=parent_fd)
        return stat.S_IFMT(status.st_mode), status.st_mode & stat.S_IXUSR, status.st_size

    try:
        if (found := summary(first)) != summary(second):
            return False
        if found[0] == stat.S_IFLNK:
            return os.readlink(first, dir_fd=parent_fd) == os.readlink(second, dir_fd=parent_fd)
        with open(first, "rb", opener=opener) as left, open(second, "rb", opener=opener) as right:
            while chunk := left.read(CHUNK_BYTES):
                if chunk != right.read(CHUNK_BYTES):
                    return False
    except OSError:
        return False
    return True


def remove_tree(path: Path) -> None:
    """Removes as much of a file or tree as possible.

    Unlike `shutil.rmtree`, this handles any depth and directories without permissions.
    """
    with suppress(OSError):
        fd = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        pending = [path.name]
        ancestors: list[tuple[os.stat_result, str, list[str]]] = []
        try:
            while pending or ancestors:
                if not pending:
                    parent, name, pending = ancestors.pop()
                    fd = _enter(fd, "..")
                    if not os.path.samestat(os.fstat(fd), parent):
                        return  # The tree was moved during removal.
                    with suppress(OSError):
                        os.rmdir(name, dir_fd=fd)
                    continue
                name = pending.pop()
                with suppress(OSError):
                    os.unlink(name, dir_fd=fd)
                    continue
                with suppress(OSError):
                    _make_accessible(fd, name)
                    parent = os.fstat(fd)
                    fd = _enter(fd, name)
                    ancestors.append((parent, name, pending))
                    pending = list[str]()  # Stays empty if the listing fails.
                    pending += os.listdir(fd)
        finally:
            os.close(fd)


def _make_accessible(parent_fd: int, name: str) -> None:
    # chmod by name would follow a symlink that replaced the directory.
    fd = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
    try:
        os.chmod(f"/proc/self/fd/{fd}", 0o700)
    finally:
        os.close(fd)


def _enter(fd: int, name: str) -> int:
    """Opens a directory relative to `fd`, and closes `fd` on success."""
    child = os.open(name, DIRECTORY_FLAGS, dir_fd=fd)
    os.close(fd)
    return child
