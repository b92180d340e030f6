"""Tells, with one system call, that the entries of many directories are unchanged."""

from __future__ import annotations

import ctypes
import os
import re
import select
import weakref
from contextlib import suppress
from typing import Final

from maxwell.util.path_text import parents_of, real_path

_CHANGES: Final = 0x4 | 0x40 | 0x80 | 0x100 | 0x200 | 0x400 | 0x800
"""IN_ATTRIB, IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE, IN_DELETE_SELF and IN_MOVE_SELF."""
_LOCAL_FILE_SYSTEMS: Final = frozenset({
    b"btrfs", b"erofs", b"ext2", b"ext3", b"ext4", b"f2fs", b"overlay", b"rootfs", b"squashfs",
    b"tmpfs", b"xfs", b"zfs",
})  # fmt: skip
"""Only this kernel changes them. Elsewhere, as on NFS, inotify would miss another host's change."""
_MOUNTS: Final = "/proc/self/mountinfo"
_EVENTS_BYTES: Final = 1 << 20
"""Holds the default queue of 16,384 events with short names. The rest counts as a new change."""


class DirectoryWatch:
    """Notices new, moved and deleted entries, changes of their modes and owners, and mounts.

    Raises:
        OSError: the system has no inotify, or this user's limit has been reached.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._pid = os.getpid()
        self._mounts = os.open(_MOUNTS, os.O_RDONLY)
        weakref.finalize(self, os.close, self._mounts).atexit = False
        self._events: int = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._events < 0:
            raise OSError(ctypes.get_errno(), "failed to create an inotify instance")
        weakref.finalize(self, os.close, self._events).atexit = False
        self._poller = select.poll()
        self._poller.register(self._events, select.POLLIN)
        self._poller.register(self._mounts, select.POLLPRI)
        self._types: dict[str, bytes] = {}
        self._is_intact = False  # Since `restart`, every `add` worked and no change was seen.

    def restart(self) -> None:
        """Forgets earlier changes. Then `add` each directory, before reading it."""
        if self._pid != os.getpid():  # A fork would take the events of its parent.
            return
        with suppress(BlockingIOError):
            os.read(self._events, _EVENTS_BYTES)
        self._poller.poll(0)
        os.lseek(self._mounts, 0, os.SEEK_SET)
        with open(self._mounts, "rb", closefd=False) as table:
            self._types = _types_by_mount_point(table.read())
        self._is_intact = True

    def add(self, directory: str) -> None:
        """Watches a directory. If that is impossible, it counts as changed."""
        if not self._is_intact:
            return
        real = real_path(directory)
        kind = next(filter(None, map(self._types.get, (real, *parents_of(real)))), b"")
        self._is_intact = (
            kind in _LOCAL_FILE_SYSTEMS
            and self._libc.inotify_add_watch(self._events, os.fsencode(real), _CHANGES) > 0
        )

    def is_unchanged(self) -> bool:
        """Returns whether nothing has changed since `restart`."""
        self._is_intact = self._is_intact and self._pid == os.getpid() and not self._poller.poll(0)
        return self._is_intact


def _types_by_mount_point(table: bytes) -> dict[str, bytes]:
    types: dict[str, bytes] = {}
    for fields in (line.split(b" ") for line in table.splitlines()):
        point = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), fields[4])
        types[os.fsdecode(point)] = fields[fields.index(b"-") + 1]
    return types
