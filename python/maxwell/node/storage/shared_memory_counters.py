"""Stores process usage counters (meters) in shared memory that survives a daemon crash.

Recovery reads each process's spending from there, accurate to the last CPU time slice. After a
reboot the meters are gone and only the state database is used.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell._native import KernelError, Slots
from maxwell.engine.core.temp_dirs import SHARED_MEMORY
from maxwell.engine.drivers.process.crash_records import kill_recorded_commands
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from pathlib import Path

ORPHAN_S: Final = 3_600.0
_PREFIX: Final = "maxwell-node-"
_OWNER: Final = "node"
"""Name of the file that holds the owning daemon's state directory path."""


class MeterFiles:
    """Manages a node's usage counter files, one per daemon boot, in the directory `shared`."""

    def __init__(self, state: Path, *, shared: Path = SHARED_MEMORY) -> None:
        mark = hashlib.sha256(os.fsencode(state)).hexdigest()[:24]
        self._directory = shared / f"{_PREFIX}{os.getuid()}-{mark}"
        if _ensure_private_directory(self._directory):
            _sweep(shared)
            (self._directory / _OWNER).write_bytes(os.fsencode(state))
        else:
            # Another user owns that path, or shared memory is unavailable.
            self._directory = state / "meters"
            self._directory.mkdir(mode=0o700, exist_ok=True)

    def path(self, boot: int) -> Path:
        return self._directory / f"slots-{boot}"

    def read(self, boot: int) -> Slots | None:
        """Opens the usage counters of an earlier daemon boot, or returns None if they are gone."""
        try:
            return Slots.open(self.path(boot))
        except KernelError, OSError:
            return None

    def kill_commands(self) -> None:
        """Kills the commands that an earlier daemon boot left running or frozen."""
        kill_recorded_commands(self._directory)

    def clear(self) -> None:
        """Deletes the usage counter files of earlier daemon runs. Call before creating new ones."""
        for path in self._directory.iterdir():
            if path != self._directory / _OWNER:
                path.unlink(missing_ok=True)

    def close(self) -> None:
        """Deletes the usage counter directory. Call only after all charges are settled."""
        with suppress(OSError):
            shutil.rmtree(self._directory)


def _sweep(shared: Path) -> None:
    """Deletes the usage counters of crashed daemons whose state directory no longer exists."""
    for directory in shared.glob(f"{_PREFIX}{os.getuid()}-*"):
        with suppress(OSError):
            owner = directory / _OWNER
            is_old = SYSTEM_CLOCK.wall_s() - owner.stat().st_mtime > ORPHAN_S
            if is_old and not os.path.exists(owner.read_bytes()):
                shutil.rmtree(directory)


def _ensure_private_directory(directory: Path) -> bool:
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        status = directory.lstat()
    except OSError:
        return False
    return status.st_uid == os.getuid() and status.st_mode & 0o170077 == 0o040000  # drwx------
