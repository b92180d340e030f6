"""Lists the part of a share that is copied, and enforces the limits on its size."""

from __future__ import annotations

import os
import stat
import time
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

    from maxwell.runtimes.vm.spec import Share
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

BYTES_MAX: Final = 16 << 30
"""Limit on the content of all shares."""
ENTRIES_MAX: Final = 200_000
"""Limit on the entries of all shares. Listing this many takes about two seconds."""
ENVIRONMENT_MARKERS: Final = ("pyvenv.cfg", "conda-meta")
_MATCHING_NS_MAX: Final = 2_000_000_000
_MATCHING_NS_PER_ENTRY: Final = 200_000
"""Limits on the CPU time for patterns. A node lists a tenant's directory without billing it."""


class SizeCounter:
    """Adds up the entries of all shares."""

    def __init__(self) -> None:
        self.bytes = 0
        self.entries = 0

    def add(self, entry: TreeEntry) -> None:
        size = 0 if stat.S_ISDIR(entry.status.st_mode) else entry.status.st_size
        self.bytes += size
        self.entries += 1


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
    is_ignored = _timed_matcher(share)

    def is_skipped(entry: TreeEntry) -> bool:
        return (
            stat.S_IFMT(entry.status.st_mode) not in {stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK}
            or entry.path in excluded
            or (bool(share.patterns) and is_ignored(entry))
            or is_excluded(entry)
            or entry.name.lower() == ".git"
        )

    try:
        with open_directory(share.host) as fd:
            for entry in walk(fd, on_error, is_excluded=is_skipped):
                counter.add(entry)
                if counter.bytes > BYTES_MAX or counter.entries > ENTRIES_MAX:
                    raise _too_large(share, is_skipped, by_count=counter.entries > ENTRIES_MAX)
                yield entry
    except OSError as error:
        raise unreadable_share(share, error) from error


def _timed_matcher(share: Share) -> Callable[[TreeEntry], bool]:
    rules, left_ns = IgnoreRules(share.patterns), _MATCHING_NS_MAX

    def is_ignored(entry: TreeEntry) -> bool:
        nonlocal left_ns
        start_ns = time.thread_time_ns()
        is_match = rules.is_excluded(entry)
        left_ns += _MATCHING_NS_PER_ENTRY - (time.thread_time_ns() - start_ns)
        if left_ns < 0:
            raise VmError(
                f"cannot copy {share.host} into the VM: its exclusions take too long to match",
                code="MX2107",
                hint="use fewer wildcards in --exclude and .maxwellignore",
            )
        return is_match

    return is_ignored


def _too_large(share: Share, is_skipped: Callable[[TreeEntry], bool], *, by_count: bool) -> VmError:
    from maxwell.util.file_trees.archive.largest_entry import exclusion_hint

    limit = f"{ENTRIES_MAX:,} files" if by_count else size_text(BYTES_MAX)
    return VmError(
        f"cannot copy {share.host} into the VM: the limit of {limit} was reached",
        code="MX2107",
        hint=exclusion_hint(share.host, is_skipped, by_count=by_count),
    )


def unreadable_share(share: Share, error: OSError) -> VmError:
    return VmError(
        f"cannot copy {share.host} into the VM: {error.strerror}",
        code="MX2107",
        hint="check that the directory exists and is readable",
    )


def relative_paths(share: Share, paths: Iterable[str]) -> list[str]:
    return [os.path.relpath(path, share.host) for path in paths]


def originals(shares: Sequence[Share]) -> dict[str, int]:
    """Returns the index of the first share of each host directory.

    Only that share is copied. Later shares of the directory are symlinks to it in the guest.
    """
    found: dict[str, int] = {}
    for index, share in enumerate(shares):
        found.setdefault(share.host, index)
    return found
