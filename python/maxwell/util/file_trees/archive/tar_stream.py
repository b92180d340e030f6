"""Streams a file or directory as a tar archive, with its exact modes, times and symlinks."""

from __future__ import annotations

import errno
import os
import stat
import tarfile
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_tarball import END_MARKER, file_blocks
from maxwell.util.file_trees.archive.directory_walk import TreeEntry, open_directory, walk
from maxwell.util.file_trees.archive.skipped_paths import SPECIAL_FILE

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths

_AT_FDCWD: Final = -100
_TYPES: Final = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
}


def top_name(path: str) -> str:
    """Returns the name of a path in its archive. `.` stands for the contents of a directory.

    >>> [top_name(path) for path in ("a/b", "a/b/", "a/b/.", "..", "/")]
    ['b', 'b', '.', '.', '.']
    """
    name = os.path.basename(path.rstrip("/"))
    return "." if name in ("", "..") else name


def stream_path(
    path: str,
    name: str,
    skipped: SkippedPaths,
    is_excluded: Callable[[TreeEntry], bool] | None = None,
) -> Generator[bytes]:
    """Yields an archive that has `path` as `name`. Special files below it are `skipped`.

    Raises:
        OSError: `filename` cannot be read. The archive then has no end marker.
    """

    def fail(member: str, error: OSError) -> None:
        if error.__cause__ is not None:  # `walk` reports it again for each parent.
            raise error
        raise OSError(error.errno, error.strerror, path + member.removeprefix(name)) from error

    top = TreeEntry(name, _AT_FDCWD, path, os.lstat(path))
    if _is_stream(path, top.status):
        raise OSError(errno.EINVAL, "Is a stream of unknown size; save it to a file first", path)
    for entry in _entries(top, fail, is_excluded):
        try:
            yield from _member(entry)
        except OSError as error:
            if error.strerror != SPECIAL_FILE or entry.path == name:
                fail(entry.path, error)
            skipped.add(entry.path, error)
    yield END_MARKER


def header(member: tarfile.TarInfo, mtime_ns: int) -> bytes:
    """Encodes a header. Names use the GNU format: not every pax reader allows line breaks."""
    seconds, nanoseconds = divmod(mtime_ns, 10**9)
    member.mtime = max(seconds, 0)
    record = b" mtime=%d.%09d\n" % (seconds, nanoseconds)
    record = b"%d%b" % (len(record) + 2, record)  # A pax record's length counts its own two digits.
    extension = tarfile.TarInfo("@PaxHeader")
    extension.type, extension.size = tarfile.XHDTYPE, len(record)
    pax = extension.tobuf(tarfile.USTAR_FORMAT) + record + padding(len(record))
    return pax + member.tobuf(tarfile.GNU_FORMAT)


def padding(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


def _is_stream(path: str, status: os.stat_result) -> bool:
    """Detects `<(COMMAND)` and files in `/proc`, which would arrive as a dead link or empty."""
    if stat.S_ISLNK(status.st_mode):
        return path.startswith(("/dev/stdin", "/dev/fd/", "/proc/self/fd/"))
    is_empty = stat.S_ISREG(status.st_mode) and not status.st_size
    return is_empty and os.path.realpath(path).startswith("/proc/")


def _entries(
    top: TreeEntry,
    on_error: Callable[[str, OSError], None],
    is_excluded: Callable[[TreeEntry], bool] | None,
) -> Iterator[TreeEntry]:
    if not stat.S_ISDIR(top.status.st_mode):
        yield top
        return
    with open_directory(top.name) as fd:
        yield top
        yield from walk(fd, on_error, prefix=f"{top.path}/", is_excluded=is_excluded)


def _member(entry: TreeEntry) -> Iterator[bytes]:
    member, status = tarfile.TarInfo(entry.path), entry.status
    if stat.S_IFMT(status.st_mode) not in _TYPES:
        raise OSError(errno.EINVAL, SPECIAL_FILE)
    member.type, member.mode = _TYPES[stat.S_IFMT(status.st_mode)], stat.S_IMODE(status.st_mode)
    if member.issym():
        member.linkname = os.readlink(entry.name, dir_fd=entry.parent_fd)
    member.size = status.st_size if member.isfile() else 0
    yield header(member, status.st_mtime_ns)
    if member.size:
        yield from file_blocks(entry)
        yield padding(member.size)
