"""Writes a job's directory to a tar archive, recording the entries that had to be skipped."""

from __future__ import annotations

import errno
import itertools
import os
import stat
import tarfile
from typing import IO, TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import (
    TreeEntry,
    is_internal_link,
    open_directory,
    walk,
)
from maxwell.util.file_trees.archive.skipped_paths import OUTSIDE_LINK, SPECIAL_FILE, SkippedPaths
from maxwell.util.user_file_io import CHUNK_BYTES, size_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

END_MARKER: Final = bytes(2 * tarfile.BLOCKSIZE)


def write_archive(
    root: Path,
    out: IO[bytes],
    bytes_max: int,
    state: os.stat_result | None = None,
    *,
    is_excluded: Callable[[TreeEntry], bool] | None = None,
    replaced: Mapping[str, bytes] | None = None,
    is_unchanged: Callable[[tarfile.TarInfo], bool] | None = None,
) -> SkippedPaths:
    """Archives a directory. Equal trees give equal archives; hard links become copies.

    Args:
        root: the directory.
        out: a seekable file.
        bytes_max: entries that would grow the archive past this size are skipped.
        state: the node's state directory, which is never archived.
        is_excluded: selects entries to omit. If it raises `OSError`, the omission is reported.
        replaced: content to store instead of the entry at a path, with a modification time of 0.
        is_unchanged: selects members to omit, without omitting the contents of a directory.

    Raises:
        OSError: the root cannot be read, or the archive cannot be written.
    """
    skipped = SkippedPaths()
    real_root = os.path.realpath(root)
    with open_directory(root) as fd:
        for entry in walk(fd, skipped.add, state=state, is_excluded=is_excluded):
            start = out.tell()
            try:
                content = (replaced or {}).get(entry.path)
                if content is None:
                    member = _member(entry, real_root)
                else:
                    member = tarfile.TarInfo(f"./{entry.path}")
                    member.size = len(content)
                    if stat.S_ISREG(entry.status.st_mode):
                        member.mode |= entry.status.st_mode & 0o111
                if is_unchanged is not None and is_unchanged(member):
                    continue
                header = member.tobuf(tarfile.PAX_FORMAT)
                padding = -member.size % tarfile.BLOCKSIZE
                if start + len(header) + member.size + padding + len(END_MARKER) > bytes_max:
                    raise OSError(errno.EFBIG, f"over the limit of {size_text(bytes_max)}")
                out.write(header)
                if content is not None:
                    out.write(content + bytes(padding))
                elif member.isfile():
                    out.writelines(file_blocks(entry))
                    out.write(bytes(padding))
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise
                skipped.add(entry.path, error)
                out.seek(start)
                out.truncate()
    out.write(END_MARKER)
    out.flush()
    return skipped


def is_larger_than(
    root: Path,
    bytes_max: int,
    state: os.stat_result | None = None,
    *,
    is_excluded: Callable[[TreeEntry], bool] | None = None,
) -> bool:
    """Returns whether a directory's archive would exceed a size, without reading any file."""
    overhead = 4 * tarfile.BLOCKSIZE  # Headers and padding.
    with open_directory(root) as fd:
        sizes = (
            overhead + (entry.status.st_size if stat.S_ISREG(entry.status.st_mode) else 0)
            for entry in walk(fd, SkippedPaths().add, state=state, is_excluded=is_excluded)
        )
        return any(total > bytes_max for total in itertools.accumulate(sizes))


def file_mode(mode: int) -> int:
    """Returns the permissions that a regular file gets when it is extracted."""
    return mode & 0o755 | 0o600


def _member(entry: TreeEntry, root: str) -> tarfile.TarInfo:
    member = tarfile.TarInfo(f"./{entry.path}")
    mode = entry.status.st_mode
    member.mode = stat.S_IMODE(mode)
    if stat.S_ISREG(mode):
        member.size, member.mtime = entry.status.st_size, entry.status.st_mtime
    elif stat.S_ISDIR(mode):
        member.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(mode):
        member.type, member.linkname = tarfile.SYMTYPE, _portable_target(entry, root)
    else:
        raise OSError(errno.EINVAL, SPECIAL_FILE)
    return member


def _portable_target(entry: TreeEntry, root: str) -> str:
    """Returns a symlink target that stays valid when the tree is moved."""
    target = os.readlink(entry.name, dir_fd=entry.parent_fd)
    if is_internal_link(entry.path, target):
        return target
    parent = os.path.dirname(os.path.join(root, entry.path))
    directory, name = os.path.split(os.path.join(parent, target))
    resolved = os.path.normpath(os.path.join(os.path.realpath(directory), name))
    if os.path.commonpath([root, resolved]) == root:
        return os.path.relpath(resolved, parent)
    if os.path.isabs(target):
        return target  # For example, the interpreter of a virtual environment.
    raise OSError(errno.EINVAL, OUTSIDE_LINK)


def file_blocks(entry: TreeEntry) -> Iterator[bytes]:
    """Yields as many bytes of a file as it had when it was listed."""
    # O_NONBLOCK: a FIFO may have replaced the file since it was listed.
    fd = os.open(entry.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=entry.parent_fd)
    try:
        remaining = entry.status.st_size
        while remaining:
            block = os.read(fd, min(remaining, CHUNK_BYTES))
            if not block:
                raise OSError(errno.EIO, "changed while being read")
            yield block
            remaining -= len(block)
    finally:
        os.close(fd)
