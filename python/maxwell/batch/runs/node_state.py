"""Locates the directories of a run's private node, and finds out which processes are using them."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from maxwell.records.api import state_dir
from maxwell.records.api.node_address import Address
from maxwell.records.run_directory import NODE_DIR
from maxwell.util.file_locks import is_locked

ATTENDANCE_FILE: Final = "attended.lock"
_PREFIX: Final = "maxwell-run-"
_KEY_LENGTH: Final = 16
_ABANDONED_S: Final = 86_400


def runtime_directory(key: str) -> Path:
    """Returns a path beside the default state directory, unless that is too long for a socket."""
    name = f"{_PREFIX}{key}"
    path = state_dir.default_state_dir().with_name(name)
    fits = state_dir.fits_socket_address(path / state_dir.SOCKET_FILE)
    return path if fits else Path("/var/tmp", name)  # noqa: S108 - its owner is checked


class RunNodeState:
    """The directories of one of a run's private nodes, which may not exist.

    A node is *attended* while the command that started it runs the batch. Otherwise it is about to
    stop, so other commands wait for it instead of connecting to it or refusing to start.

    Attributes:
        path: its state directory, which is in the run directory.
        runtime: the directory of its socket and tokens. A copy of the run has another.
    """

    def __init__(self, run: Path, node_id: str) -> None:
        self.path: Final = run.resolve() / NODE_DIR
        key = hashlib.sha256(os.fsencode(self.path / node_id)).hexdigest()[:_KEY_LENGTH]
        self.runtime: Final = runtime_directory(key)
        self._attendance = ExitStack()

    @property
    def address(self) -> Address:
        return Address(socket=str(self.runtime / state_dir.SOCKET_FILE))

    @property
    def has_runtime(self) -> bool:
        """Whether this user has started the node, on this machine and at this path."""
        with suppress(OSError):
            return self.runtime.lstat().st_uid == os.getuid()
        return False

    @property
    def pid(self) -> int | None:
        """The node's process, from the time that it accepts requests."""
        info = state_dir.read_connection_info(self.runtime)
        return None if info is None else info.pid

    @property
    def is_in_use(self) -> bool:
        """Whether a node is running. The test may keep one from starting at the same moment."""
        lock = self.path / state_dir.LOCK_FILE
        with suppress(OSError):
            return lock.is_file() and is_locked(lock)
        return False

    @property
    def reading_workers(self) -> set[int]:
        """The gateway workers that have outlived a crashed node, and read its last replies."""
        from maxwell.gateway.shared.usage_files import reading_workers

        return reading_workers(self.path / state_dir.LATE_USAGE_DIR)

    @property
    def has_late_usage(self) -> bool:
        """Whether a node has yet to bill what such workers leave."""
        from maxwell.gateway.shared.usage_files import usage_files

        return bool(usage_files(self.path / state_dir.LATE_USAGE_DIR))

    @property
    def is_attended(self) -> bool:
        return _is_attended(self.runtime)

    def attend(self) -> None:
        """Creates the runtime directory, and marks it until `leave` or this process's death."""
        _remove_abandoned(self.runtime.parent)
        self.runtime.mkdir(mode=0o700, parents=True)
        file = self._attendance.enter_context((self.runtime / ATTENDANCE_FILE).open("wb"))
        fcntl.flock(file, fcntl.LOCK_EX)

    def leave(self) -> None:
        """Removes the mark of `attend`. Safe to repeat."""
        self._attendance.close()

    def utf8_path(self) -> Path:
        """Returns a path of the state that the node's processes can exchange as text."""
        with suppress(UnicodeEncodeError):
            str(self.path).encode()
            return self.path
        with suppress(FileExistsError):
            (self.runtime / "run").symlink_to(self.path.parent)
        return self.runtime / "run" / NODE_DIR

    def remove_runtime(self) -> None:
        if self.has_runtime:
            shutil.rmtree(self.runtime, ignore_errors=True)


def _is_attended(runtime: Path) -> bool:
    try:
        with (runtime / ATTENDANCE_FILE).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _remove_abandoned(parent: Path) -> None:
    """Removes the runtime directories of killed runs. An older release's has results, and stays."""
    for runtime in parent.glob(f"{_PREFIX}{'?' * _KEY_LENGTH}"):
        with suppress(OSError):
            status = runtime.lstat()
            is_old = status.st_uid == os.getuid() and time.time() - status.st_mtime > _ABANDONED_S
            has_results = (runtime / state_dir.DATABASE_FILE).exists()
            if is_old and not (has_results or _is_attended(runtime)):
                shutil.rmtree(runtime)
