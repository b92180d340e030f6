"""Finds the private system files and the sockets of the host, which no sandbox may show."""

from __future__ import annotations

import os
import re
import stat
import threading
import time
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

from maxwell.util.path_text import real_path, single_pass

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.util.directory_watch import DirectoryWatch

_ENTRIES_MAX: Final = 50_000
"""The scan limit, about 0.1 s. When running as root, unscanned directories are hidden."""
_AGE_MAX_S: Final = 5
"""A watch misses a change of mode that is made through a hard link in another directory."""
_SOCKETS: Final = "/proc/net/unix"
"""Lists the Unix sockets of all users."""
_SOCKET_NAME: Final = re.compile(rb"\n\w+:(?: ++\w++){6} (?!@|/proc/self/fd/)(.+)")
"""Exec sockets, one for each sandboxed job, are bound through /proc; see `MountPlan.conceal`."""


class SecretScan:
    """Finds the paths that this user can read but that are not world-readable.

    It scans again after any change, so a file that appears during a batch is hidden from the next
    task. A single command scans once, and watches nothing.
    """

    def __init__(self, roots: Sequence[str]) -> None:
        self._roots = roots
        self._lock = threading.Lock()
        self._watch: DirectoryWatch | None = None
        self._found: tuple[str, ...] | None = None
        self._identities: list[tuple[int, int] | None] = []
        self._expiry_s = 0.0

    def paths(self) -> tuple[str, ...]:
        """Returns the paths as they are now."""
        with self._lock:
            identities = [*map(_identity, self._roots)]
            is_recent = identities == self._identities and time.monotonic() < self._expiry_s
            if self._found is None or not (is_recent and self._is_unchanged()):
                self._identities, self._expiry_s = [], time.monotonic() + _AGE_MAX_S
                self._restart_watch()
                with single_pass():  # The caller's pass has links from before `identities`.
                    self._found = tuple(self._scan())
                self._identities = identities
            return self._found

    def _is_unchanged(self) -> bool:
        return self._watch is not None and self._watch.is_unchanged()

    def _restart_watch(self) -> None:
        if self._watch is None and self._found is not None:
            from maxwell.util.directory_watch import DirectoryWatch

            with suppress(OSError):
                self._watch = DirectoryWatch()
        if self._watch is not None:
            self._watch.restart()

    def _scan(self) -> Iterator[str]:
        scanned = 0
        queue = [root for root in self._roots if os.access(root, os.R_OK)]
        for directory in queue:  # Grows as subdirectories are found.
            if scanned > _ENTRIES_MAX:
                if os.getuid() == 0:
                    yield directory
                continue
            if self._watch is not None:
                self._watch.add(directory)
            try:
                with os.scandir(directory) as entries:
                    for entry in entries:
                        scanned += 1
                        if _is_private(entry):
                            yield from [entry.path] if os.access(entry.path, os.R_OK) else ()
                        elif entry.is_dir(follow_symlinks=False):
                            queue.append(entry.path)
            except OSError:  # It has disappeared, or cannot be read now.
                self._expiry_s = 0.0


def _is_private(entry: os.DirEntry[str]) -> bool:
    if entry.is_symlink():
        return False
    mode = entry.stat(follow_symlinks=False).st_mode
    needed = 0o005 if stat.S_ISDIR(mode) else 0o004
    return mode & needed != needed


def _identity(root: str) -> tuple[int, int] | None:
    """Changes when a root appears, or when a link to it is redirected."""
    with suppress(OSError):
        status = os.stat(root)
        return status.st_ino, status.st_ctime_ns
    return None


SYSTEM_SECRETS: Final = SecretScan(("/etc", "/opt", "/usr/local"))
"""Packages install no private files elsewhere."""


def host_sockets() -> Iterator[str]:
    """Yields the resolved paths of the host's Unix sockets, which could bypass a sandbox."""
    names: set[bytes] = set()
    with suppress(OSError), open(_SOCKETS, "rb") as file:
        names = set(_SOCKET_NAME.findall(file.read()))
    real_directory = cache(real_path)  # Each running task has sockets in the same directory.
    for name in map(os.fsdecode, names):
        with suppress(OSError):
            mode = os.lstat(name).st_mode
            if stat.S_ISSOCK(mode):
                directory, base = os.path.split(name)
                yield os.path.join(real_directory(directory), base)
            elif stat.S_ISLNK(mode) and stat.S_ISSOCK(os.stat(name).st_mode):
                yield real_path(name)
