"""Keeps the bases of large directories, so that an unchanged one is not copied again.

An entry's name is `PLACE-STATE`: digests of the host paths and of every file's status. There is no
lock, because a runner can be frozen at any time. A VM has its own link to its base, so an entry can
always be deleted.
"""

from __future__ import annotations

import errno
import hashlib
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.disk.base_image import copied_entries, read_index, root_status, write_base
from maxwell.runtimes.vm.disk.sparse import link_or_copy
from maxwell.runtimes.vm.files.share_tree import BYTES_MAX, SizeCounter, originals
from maxwell.runtimes.vm.storage import is_settled

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Share

BASE_BYTES_MIN: Final = 4 << 20
"""A smaller base has under 1,000 files with content, and is written in a fraction of a start."""
ENTRIES_MAX: Final = 16
CACHE_BYTES_MAX: Final = BYTES_MAX + (1 << 30)
"""Room for one base of the largest size, with its padding."""
UNUSED_S_MAX: Final = 7 * 24 * 3_600
_LASTING_ERRORS: Final = frozenset({errno.EACCES, errno.ENAMETOOLONG})
_FORMAT: Final = 1


def provide_base(path: Path, shares: Sequence[Share], owner: tuple[int, int], cache: Path) -> None:
    """Creates a base at `path`, from the cache if possible. Raises what `write_base` raises."""
    root_times = _root_times(shares)
    name = _entry_name(shares, owner)
    if not (name and _take(cache / name, path)):
        errors = {number for _, number, _ in write_base(path, shares, owner).skipped}
        if (
            name
            and errors <= _LASTING_ERRORS
            and path.stat().st_size >= BASE_BYTES_MIN
            # The base must not have an entry that was created after the name was computed.
            # A directory that changed during the copy is not cached.
            and root_times == _root_times(shares)
            and name == _entry_name(shares, owner)
        ):
            with suppress(OSError):
                cache.mkdir(mode=0o700, exist_ok=True)
                for outdated in cache.glob(f"{name.partition('-')[0]}-*"):
                    outdated.unlink(missing_ok=True)
                link_or_copy(path, cache / name)
    with suppress(OSError):
        _evict(cache)


def _root_times(shares: Sequence[Share]) -> list[int]:
    """These are not part of the name, so that a temporary file does not outdate an entry."""
    return [root_status(share).st_ctime_ns for share in shares]


def _take(entry: Path, path: Path) -> bool:
    try:
        os.utime(entry)
        link_or_copy(entry, path)
        read_index(path)
    except OSError:
        return False
    return True


def _entry_name(shares: Sequence[Share], owner: tuple[int, int]) -> str:
    """Returns `""` if a file has changed too recently for its status to identify its content."""
    first, counter = originals(shares), SizeCounter()
    place = hashlib.sha256(ascii((first, owner)).encode())
    state = hashlib.sha256(ascii((_FORMAT, os.geteuid(), os.getegid(), os.getgroups())).encode())
    now_ns = time.time_ns()

    def add(*fields: object) -> None:
        state.update(ascii(fields).encode())

    for number in first.values():
        root = root_status(shares[number])
        add(number, root.st_dev, root.st_ino, root.st_mode)
        for entry in copied_entries(shares[number], counter, add):
            status, ctime_ns = entry.status, entry.status.st_ctime_ns
            if not is_settled(ctime_ns, now_ns):
                return ""
            identity = (status.st_dev, status.st_ino, status.st_mode, status.st_size)
            add(entry.path, *identity, status.st_mtime_ns, ctime_ns)
    return f"{place.hexdigest()[:16]}-{state.hexdigest()}"


def _evict(cache: Path) -> None:
    statuses = {path: path.stat() for path in cache.iterdir()}
    total_bytes = 0
    for count, path in enumerate(sorted(statuses, key=lambda path: -statuses[path].st_mtime_ns)):
        total_bytes += statuses[path].st_blocks * 512
        is_stale = time.time() - statuses[path].st_mtime > UNUSED_S_MAX
        if count >= ENTRIES_MAX or total_bytes > CACHE_BYTES_MAX or is_stale:
            path.unlink(missing_ok=True)
