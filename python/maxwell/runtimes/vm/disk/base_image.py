"""Writes the base: a read-only image with share N in the directory `N`.

The file system is followed by a `BaseIndex` and its length. No guest can write to the file.
"""

from __future__ import annotations

import errno
import os
import stat
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.runtimes.vm.disk.erofs_writer import ErofsWriter
from maxwell.runtimes.vm.disk.sparse import create_private
from maxwell.runtimes.vm.files.share_tree import (
    SizeCounter,
    originals,
    relative_paths,
    unreadable_share,
    walk_share,
)
from maxwell.util.file_trees.write_back.baseline import Fingerprint, fingerprint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Share
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

_CHUNK_BYTES: Final = 1 << 20
_LENGTH_BYTES: Final = 8
_SECTOR_BYTES: Final = 512


class BaseIndex(msgspec.Struct):
    """Describes the content of a base."""

    copied: dict[int, dict[bytes, Fingerprint]] = {}
    """The entries of each share, by relative path."""
    skipped: list[tuple[bytes, int | None, str]] = []
    """The host path, error number and reason of each entry that could not be read."""


class _UnreadableError(Exception):
    """Wraps an error in reading an entry, which is not fatal, unlike one in writing the image."""


def copied_entries(
    share: Share, counter: SizeCounter, on_error: Callable[[str, OSError], None]
) -> Iterator[TreeEntry]:
    """Yields the entries that belong in the base. Replaced files do not: they hold secrets."""
    replaced = set(relative_paths(share, dict(share.replaced)))
    return walk_share(share, counter, on_error, lambda entry: entry.path in replaced)


def root_status(share: Share) -> os.stat_result:
    try:
        return os.stat(share.host)
    except OSError as error:
        raise unreadable_share(share, error) from error


def write_base(path: Path, shares: Sequence[Share], owner: tuple[int, int]) -> BaseIndex:
    """Copies the shares into a new image, and syncs it.

    Raises:
        VmError: MX2107 if a directory cannot be read or is too large.
        OSError: the image cannot be written.
    """
    index, counter = BaseIndex(), SizeCounter()
    with create_private(path) as file:
        writer = ErofsWriter(file, owner)
        for number in originals(shares).values():
            _add_share(writer, number, shares[number], counter, index)
        writer.finish()
        data = msgspec.msgpack.encode(index)
        trailer = data + len(data).to_bytes(_LENGTH_BYTES, "little")
        file.write(bytes(-len(trailer) % _SECTOR_BYTES) + trailer)
        file.flush()
        os.fsync(file.fileno())
    return index


def read_index(path: Path) -> BaseIndex:
    """Returns the index of a base. Raises OSError if it is missing or corrupt."""
    with path.open("rb") as file:
        end = file.seek(-_LENGTH_BYTES, os.SEEK_END)
        length = min(int.from_bytes(file.read(), "little"), end)
        file.seek(end - length)
        try:
            return msgspec.msgpack.decode(file.read(length), type=BaseIndex)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise OSError(errno.EINVAL, "invalid list of files", str(path)) from error


def _add_share(
    writer: ErofsWriter, number: int, share: Share, counter: SizeCounter, index: BaseIndex
) -> None:
    def skip(path: str, error: OSError) -> None:
        host_path = os.fsencode(os.path.join(share.host, path))
        index.skipped.append((host_path, error.errno, str(error.strerror)))

    copied, root = index.copied.setdefault(number, {}), root_status(share)
    writer.add(b"%d" % number, root.st_mode, root.st_mtime_ns)
    for entry in copied_entries(share, counter, skip):
        path, status = os.fsencode(entry.path), entry.status
        try:
            target = _read_target(entry) if stat.S_ISLNK(status.st_mode) else b""
            content = _read_file(entry) if stat.S_ISREG(status.st_mode) else [target]
            writer.add(b"%d/%s" % (number, path), status.st_mode, status.st_mtime_ns, content)
            copied[path] = fingerprint(status, target)
        except _UnreadableError as error:
            skip(entry.path, error.args[0])


def _read_target(entry: TreeEntry) -> bytes:
    try:
        return os.readlink(os.fsencode(entry.name), dir_fd=entry.parent_fd)
    except OSError as error:
        raise _UnreadableError(error) from error


def _read_file(entry: TreeEntry) -> Iterator[bytes]:
    # O_NONBLOCK: a FIFO may have replaced the file since it was listed.
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
    try:
        fd = os.open(entry.name, flags, dir_fd=entry.parent_fd)
        try:
            # If another job has just replaced the file, its listed size would cut it short.
            remaining = os.fstat(fd).st_size
            while remaining:
                if not (chunk := os.read(fd, min(remaining, _CHUNK_BYTES))):
                    raise OSError(errno.EIO, "changed while being read")
                remaining -= len(chunk)
                yield chunk
        finally:
            os.close(fd)
    except OSError as error:
        raise _UnreadableError(error) from error
