"""The files in which a gateway worker leaves settlements for the next boot of a crashed engine.

A worker creates its file when it loses its engine, and locks it until it exits. Each line is the
CRC-32 of a `Settle` message, and that message. A file may repeat what the engine has committed.
"""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from maxwell.gateway.shared.billing_ipc import LINE_BYTES_MAX, Settle, read_by_owner
from maxwell.util.file_locks import is_locked

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_SUFFIX: Final = ".usage"
_READ_BYTES_MAX: Final = 2 * LINE_BYTES_MAX
"""Bounds one `UsageReader.read`, and has room for the longest message."""


def usage_files(directory: Path) -> list[Path]:
    """Returns the files in a directory, which need not exist."""
    return sorted(path for path in directory.glob(f"*{_SUFFIX}") if path.is_file())


def reading_workers(directory: Path) -> set[int]:
    """Returns the process IDs of the workers that are still reading replies."""
    pids: set[int] = set()
    for path in usage_files(directory):
        with suppress(OSError, ValueError):
            if is_locked(path):
                pids.add(int(path.name.partition("-")[0]))
    return pids


def _checksum(message: bytes) -> bytes:
    return b"%08x" % crc32(message)


class UsageWriter:
    """Creates and locks this worker's file, or raises `OSError`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, exist_ok=True)
        path = directory / f"{os.getpid()}-{time.time_ns()}{_SUFFIX}"
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        fcntl.flock(self._descriptor, fcntl.LOCK_EX)

    def write(self, messages: Iterable[bytes]) -> None:
        """Appends encoded messages. If the disk is full, their calls stay unconfirmed."""
        data = b"".join(b"%b %b" % (_checksum(message), message) for message in messages)
        with suppress(OSError):
            os.write(self._descriptor, data)

    def close(self) -> None:
        """Makes the file durable, and marks it as complete."""
        with suppress(OSError):
            os.fsync(self._descriptor)
        os.close(self._descriptor)


class UsageReader:
    """Follows one file while its worker appends to it.

    Attributes:
        is_finished: whether the worker has exited, and the whole file has been read.
        is_damaged: whether any part of the file could not be used.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._offset = 0
        self.is_finished = False
        self.is_damaged = False

    def read(self) -> list[Settle]:
        """Returns the intact settlements that have been added since the last call."""
        try:
            is_complete = not is_locked(self.path)  # A later test could miss the last lines.
            with self.path.open("rb") as file:
                file.seek(self._offset)
                data = file.read(_READ_BYTES_MAX)
        except OSError:
            self.is_finished = self.is_damaged = True
            return []
        *lines, partial = data.split(b"\n")
        self._offset += len(data) - len(partial)
        has_more = len(data) == _READ_BYTES_MAX
        if has_more and not lines:
            self.is_finished = self.is_damaged = True
        elif is_complete and not has_more:
            self.is_finished = True
            self.is_damaged |= bool(partial)
        settlements = [_decode(line) for line in lines]
        self.is_damaged |= None in settlements
        return [settlement for settlement in settlements if settlement is not None]


def _decode(line: bytes) -> Settle | None:
    checksum, _, message = line.partition(b" ")
    if checksum != _checksum(message + b"\n"):
        return None
    try:
        _, settlement = read_by_owner(message)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return settlement if isinstance(settlement, Settle) else None
