"""Lists the part of a share that is copied, and enforces the limits on its size."""

from __future__ import annotations

import os
import stat
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.util.archive.directory_walk import open_directory, walk
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

    from maxwell.util.archive.directory_walk import TreeEntry
    from maxwell.vm.spec import Share

BYTES_MAX: Final = 1 << 30
"""Limit on the content of all shares, which the guest keeps in RAM."""
ENTRIES_MAX: Final = 100_000
"""Limit on the entries of all shares. Listing this many takes about a second."""
_PAGE_BYTES: Final = 4_096
_ENTRY_BYTES: Final = 1_536
"""Guest memory for an inode, a directory entry and the agent's record of them."""


class SizeCounter:
    """Adds up the entries of all shares.

    Attributes:
        memory_bytes: the guest memory that the entries need.
    """

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._bytes = 0
        self._entries = 0

    def add(self, share: Share, entry: TreeEntry) -> None:
        """Counts an entry.

        Raises:
            VmError: MX2107 if the shares exceed a limit.
        """
        size = 0 if stat.S_ISDIR(entry.status.st_mode) else entry.status.st_size
        self._bytes += size
        self._entries += 1
        self.memory_bytes += _ENTRY_BYTES + size + -size % _PAGE_BYTES
        if self._bytes > BYTES_MAX or self._entries > ENTRIES_MAX:
            limit = size_text(BYTES_MAX) if self._bytes > BYTES_MAX else f"{ENTRIES_MAX:,} files"
            raise VmError(
                f"cannot copy {share.host} into the VM: the limit of {limit} was reached at "
                f"{entry.path!r}",
                code="MX2107",
                hint="run the command from a directory that contains only the files it needs, "
                "and put large data in the image",
            )


def walk_share(
    share: Share,
    counter: SizeCounter,
    on_error: Callable[[str, OSError], None] = lambda _path, _error: None,
    is_excluded: Callable[[TreeEntry], bool] = lambda _entry: False,
) -> Generator[TreeEntry]:
    """Yields a share's directories, files and symlinks, except for excluded paths and `.git`.

    Raises:
        VmError: MX2107 if the directory cannot be read or is too large.
    """
    excluded = set(relative_paths(share, share.excluded))

    def is_skipped(entry: TreeEntry) -> bool:
        return (
            stat.S_IFMT(entry.status.st_mode) not in {stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK}
            or entry.name.lower() == ".git"
            or entry.path in excluded
            or is_excluded(entry)
        )

    try:
        with open_directory(share.host) as fd:
            for entry in walk(fd, on_error, is_excluded=is_skipped):
                counter.add(share, entry)
                yield entry
    except OSError as error:
        raise unreadable_share(share, error) from error


def unreadable_share(share: Share, error: OSError) -> VmError:
    """Returns the error for a share whose directory cannot be opened."""
    return VmError(
        f"cannot copy {share.host} into the VM: {error.strerror}",
        code="MX2107",
        hint="check that the directory exists and is readable",
    )


def relative_paths(share: Share, paths: Iterable[str]) -> list[str]:
    """Converts host paths inside a share to relative paths."""
    return [os.path.relpath(path, share.host) for path in paths]


def originals(shares: Sequence[Share]) -> dict[str, int]:
    """Returns the index of the first share of each host directory.

    Only that share is copied. Later shares of the directory are symlinks to it in the guest.
    """
    found: dict[str, int] = {}
    for index, share in enumerate(shares):
        found.setdefault(share.host, index)
    return found
