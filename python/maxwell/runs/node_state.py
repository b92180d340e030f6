"""Locates the state of a run's private node, and finds out which processes are using it."""

from __future__ import annotations

import fcntl
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from maxwell.api import state_dir
from maxwell.api.node_address import Address
from maxwell.client.saved_state import ATTENDANCE_FILE
from maxwell.util.file_locks import is_locked


class RunNodeState:
    """The state directory of a private node, which may not exist.

    A node is *attended* while the command that started it runs the batch. Otherwise it is about to
    stop, so other commands wait for it instead of connecting to it or refusing to start.
    """

    def __init__(self, node_id: str) -> None:
        name = f"maxwell-run-{node_id}"
        path = state_dir.default_state_dir().with_name(name)
        fits = state_dir.fits_socket_address(path / state_dir.SOCKET_FILE)
        self.path: Final = path if fits else Path("/var/tmp", name)  # noqa: S108 - a random name
        self._attendance = ExitStack()

    @property
    def address(self) -> Address:
        return Address(socket=str(self.path / state_dir.SOCKET_FILE))

    @property
    def pid(self) -> int | None:
        """The node's process, from the time that it accepts requests."""
        info = state_dir.read_connection_info(self.path)
        return None if info is None else info.pid

    @property
    def is_in_use(self) -> bool:
        """Whether a node is running. Lock the run first, or the test may keep one from starting."""
        with suppress(FileNotFoundError):
            return is_locked(self.path / state_dir.LOCK_FILE)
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
        try:
            with (self.path / ATTENDANCE_FILE).open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def attend(self) -> None:
        """Marks the node as attended until `leave`, or the death of this process."""
        file = self._attendance.enter_context((self.path / ATTENDANCE_FILE).open("wb"))
        fcntl.flock(file, fcntl.LOCK_EX)

    def leave(self) -> None:
        """Reverses `attend`. Safe to repeat."""
        self._attendance.close()
