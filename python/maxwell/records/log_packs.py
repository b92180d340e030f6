"""Packs: files that hold the small logs of many exited processes.

`N.pack` belongs to the `PIDS_PER_PACK` processes from `N * PIDS_PER_PACK` on. It starts with a slot
for each, which has the offset and the size of its log as big-endian 32-bit numbers; a size of zero
means none. The logs follow, each with the bytes that its own file had.

A log's own file takes precedence, and is deleted only once the pack is on disk. So readers need no
lock, and a crash needs no recovery.

Rows in `exited.db` would compete for its lock, and a shared copy of a run has no database.
"""

from __future__ import annotations

import errno
import os
import struct
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

PIDS_PER_PACK: Final = 4_096
PACKED_BYTES_MAX: Final = 128 << 10
"""A larger log keeps its file. This limits a pack to 512 MiB, and bounds the time to write it."""
GROUP_SIZE: Final = 200
"""The number of logs that are packed together, and so share the cost of a flush."""
SUFFIX: Final = ".pack"
_SLOT: Final = struct.Struct(">II")
_INDEX: Final = struct.Struct(f">{2 * PIDS_PER_PACK}I")
_OFFSET_MAX: Final = (1 << 32) - 1
_FLAGS: Final = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
"""A job may be able to write to a run's directory."""


def pack_name(pid: int) -> str:
    """Returns the name of the pack that may have a process's log."""
    return f"{pid // PIDS_PER_PACK}{SUFFIX}"


def read_packed(descriptor: int, pid: int) -> bytes:
    """Returns a log from an open pack, which may be crafted; empty if the pack lacks it.

    Raises:
        OSError: the pack is damaged or unreadable.
    """
    offset, size = _slot(descriptor, pid)
    log = os.pread(descriptor, size, offset) if size <= PACKED_BYTES_MAX else b""
    if len(log) < size:
        raise _damaged()
    return log


class LogPacks:
    """The packs in one directory of logs. Every method can raise `OSError`."""

    def __init__(self, directory: Path | str) -> None:
        self._directory = directory or "."

    def read(self, pid: int) -> bytes:
        """Returns a process's log; empty if it is not packed."""
        with suppress(FileNotFoundError), self._open(pid) as pack:
            return read_packed(pack.fileno(), pid)
        return b""

    def size(self, pid: int) -> int:
        """Returns the size of a process's log; 0 if it is not packed."""
        with suppress(FileNotFoundError), self._open(pid) as pack:
            return _slot(pack.fileno(), pid)[1]
        return 0

    def pids(self) -> Iterator[tuple[int, Path]]:
        """Yields the PID and the pack of each log, except those of unreadable packs."""
        for path in Path(self._directory).glob(f"*{SUFFIX}"):
            with suppress(OSError, ValueError):
                first = int(path.stem) * PIDS_PER_PACK
                with self._open(first) as pack:
                    sizes = _sizes(pack)
                yield from ((pid, path) for pid, size in enumerate(sizes, first) if size)

    def add(self, logs: Mapping[int, bytes], *, is_durable: bool = True) -> None:
        """Stores logs of at most `PACKED_BYTES_MAX` each, by PID."""
        for _, group in groupby(sorted(logs), key=pack_name):
            pids = list(group)
            with self._open(pids[0], os.O_RDWR | os.O_CREAT) as pack:
                _append(pack, ((pid, logs[pid]) for pid in pids))
                if is_durable:
                    os.fsync(pack.fileno())
        if is_durable:
            sync_path(Path(self._directory))

    def remove(self, pid: int) -> None:
        """Removes a log, if it is packed. A pack shrinks when half of it has been removed."""
        with suppress(FileNotFoundError), self._open(pid, os.O_RDWR) as pack:
            if not _slot(pack.fileno(), pid)[1]:
                return
            os.pwrite(pack.fileno(), _SLOT.pack(0, 0), _slot_offset(pid))
            kept_bytes = sum(_sizes(pack))
            if not kept_bytes:
                os.unlink(self._path(pid))
            elif 2 * kept_bytes < os.fstat(pack.fileno()).st_size - _INDEX.size:
                self._rewrite(pack, pid - pid % PIDS_PER_PACK)

    def _rewrite(self, pack: BinaryIO, first: int) -> None:
        """Replaces a pack with a copy that has no gaps."""
        partial = Path(self._directory, f".new{SUFFIX}")
        pids = (pid for pid, size in enumerate(_sizes(pack), first) if size)
        try:
            with _open(str(partial), os.O_RDWR | os.O_CREAT | os.O_TRUNC) as copy:
                _append(copy, ((pid, read_packed(pack.fileno(), pid)) for pid in pids))
                os.fsync(copy.fileno())
            partial.replace(self._path(first))
        finally:
            partial.unlink(missing_ok=True)

    def _open(self, pid: int, flags: int = os.O_RDONLY) -> BinaryIO:
        return _open(self._path(pid), flags)

    def _path(self, pid: int) -> str:
        return f"{self._directory}/{pack_name(pid)}"


def _open(path: str, flags: int) -> BinaryIO:
    return open(os.open(path, flags | _FLAGS, 0o600), "rb", buffering=0)


def _append(pack: BinaryIO, logs: Iterable[tuple[int, bytes]]) -> None:
    descriptor = pack.fileno()
    if (end := os.fstat(descriptor).st_size) < _INDEX.size:
        os.ftruncate(descriptor, end := _INDEX.size)
    for pid, log in logs:
        if end > _OFFSET_MAX:
            raise _damaged()
        if os.pwrite(descriptor, log, end) < len(log):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.pwrite(descriptor, _SLOT.pack(end, len(log)), _slot_offset(pid))
        end += len(log)


def _slot_offset(pid: int) -> int:
    return pid % PIDS_PER_PACK * _SLOT.size


def _slot(descriptor: int, pid: int) -> tuple[int, int]:
    """Returns a log's offset and size. A pack that is being created is empty."""
    slot = os.pread(descriptor, _SLOT.size, _slot_offset(pid))
    return _SLOT.unpack(slot) if len(slot) == _SLOT.size else (0, 0)


def _sizes(pack: BinaryIO) -> tuple[int, ...]:
    index = os.pread(pack.fileno(), _INDEX.size, 0)
    return _INDEX.unpack(index.ljust(_INDEX.size, b"\0"))[1::2]


def _damaged() -> OSError:
    return OSError(errno.EIO, "the pack of logs is damaged")
