"""Encodes the shares for the guest and records their baselines."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import PurePath
from typing import TYPE_CHECKING, Final

from maxwell.util.write_back.baseline import fingerprint
from maxwell.vm.files.share_tree import (
    SizeCounter,
    originals,
    relative_paths,
    unreadable_share,
    walk_share,
)
from maxwell.vm.files.stream import COMPLETE, INCOMPLETE, Kind, Record

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

    from maxwell.util.archive.directory_walk import TreeEntry
    from maxwell.util.write_back.baseline import Baseline, Fingerprint
    from maxwell.vm.spec import Share

CHUNK_BYTES: Final = 64 << 10


def encode_shares(
    shares: Sequence[Share],
    baselines: Sequence[Baseline],
    limit_bytes: int,
    on_error: Callable[[str, OSError], None],
) -> Iterator[bytes]:
    """Yields the stream in pieces of any size. Unreadable entries are passed to `on_error`.

    Raises:
        VmError: MX2107 if a directory cannot be read or is too large.
    """
    first = originals(shares)
    counter = SizeCounter()
    # An outer share is mounted before the shares inside it.
    for index in sorted(first.values(), key=lambda index: PurePath(shares[index].guest).parts):
        share = shares[index]
        try:
            status = os.stat(share.host)
        except OSError as error:
            raise unreadable_share(share, error) from error
        kind = Kind.READ_ONLY_SHARE if share.read_only else Kind.SHARE
        yield Record(kind, share.guest, status.st_mode, status.st_mtime_ns, index).encode()
        yield from _encode_share(share, baselines[index], counter, on_error)
    for index, share in enumerate(shares):
        if first[share.host] != index:
            target = os.fsencode(shares[first[share.host]].guest)
            yield Record(Kind.ALIAS, share.guest, size=len(target)).encode() + target
    yield Record(Kind.END, size=limit_bytes).encode()


def _encode_share(
    share: Share, baseline: Baseline, counter: SizeCounter, on_error: Callable[[str, OSError], None]
) -> Iterator[bytes]:
    def report(path: str, error: OSError) -> None:
        on_error(os.path.join(share.host, path), error)

    replaced = {os.path.relpath(path, share.host): content for path, content in share.replaced}
    directories = {""}
    for path in relative_paths(share, share.excluded):
        yield Record(Kind.EXCLUDED, path).encode()
    for entry in walk_share(share, counter, report, lambda entry: entry.path in replaced):
        try:
            version = yield from _encode_entry(entry)
        except OSError as error:
            report(entry.path, error)
            continue
        if stat.S_ISDIR(version.mode):
            directories.add(entry.path)
        if not share.read_only:
            baseline.copied[os.fsencode(entry.path)] = version
    for path, content in replaced.items():
        if os.path.dirname(path) in directories:
            yield Record(Kind.REPLACED, path, 0o644, 0, len(content)).encode() + content + COMPLETE


def _encode_entry(entry: TreeEntry) -> Generator[bytes, None, Fingerprint]:
    status = entry.status
    if stat.S_ISDIR(status.st_mode):
        yield Record(Kind.DIRECTORY, entry.path, status.st_mode, status.st_mtime_ns).encode()
        return fingerprint(status)
    if stat.S_ISLNK(status.st_mode):
        target = os.readlink(os.fsencode(entry.name), dir_fd=entry.parent_fd)
        yield Record(Kind.SYMLINK, entry.path, size=len(target)).encode() + target
        return fingerprint(status, target)
    # O_NONBLOCK: a FIFO may have replaced the file since it was listed.
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
    fd = os.open(entry.name, flags, dir_fd=entry.parent_fd)
    try:
        status = os.fstat(fd)
        remaining = status.st_size
        yield Record(Kind.FILE, entry.path, status.st_mode, status.st_mtime_ns, remaining).encode()
        try:
            while remaining:
                chunk = os.read(fd, min(remaining, CHUNK_BYTES))
                if not chunk:
                    raise OSError(errno.EIO, "changed while being read")
                remaining -= len(chunk)
                yield chunk
        except OSError:
            for offset in range(0, remaining, CHUNK_BYTES):
                yield bytes(min(remaining - offset, CHUNK_BYTES))
            yield INCOMPLETE
            raise
        yield COMPLETE
    finally:
        os.close(fd)
    return fingerprint(status)
