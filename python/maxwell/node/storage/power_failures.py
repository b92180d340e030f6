"""Records which working directories a power failure may have damaged.

A power failure can empty files, which then look like a job's changes. A flush per job would slow
down batches, so a node keeps the file `unflushed-BOOT_ID` until it has flushed the directories at
shutdown. If it finds the file of another boot of the machine, it marks them all as damaged.
"""

from __future__ import annotations

import errno
import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.util.durability import sync_path
from maxwell.util.file_trees.archive.directory_walk import open_directory
from maxwell.util.syscalls import syncfs

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

_UNFLUSHED: Final = "unflushed-"
_DIRECTORIES: Final = ("jobs/*.*", "workdirs/*/files")
"""The carried and the uploaded directories in a state directory."""

_log = logging.getLogger(__name__)


def damage_mark(directory: Path) -> Path:
    """Returns the file that exists if a power failure may have damaged a working directory."""
    return directory.with_name(f"{directory.name}.damaged")


def unflushed_boots(state: Path, boot_id: str) -> set[Path]:
    """Returns the files of the machine's earlier boots whose damage is not yet marked."""
    return set(state.glob(f"{_UNFLUSHED}*")) - {state / f"{_UNFLUSHED}{boot_id}"}


class PowerFailureDetector:
    """Marks the working directories if the machine went down before they were flushed.

    Attributes:
        is_shutting_down: whether `close` flushes them. Otherwise the exit counts as a crash.

    Raises:
        NodeError: MX2007 if the disk is full, MX2008 if it is unwritable for another reason.
    """

    def __init__(self, state: Path, boot_id: str) -> None:
        self._state = state
        self._unflushed = state / f"{_UNFLUSHED}{boot_id}"
        self.is_shutting_down = False
        with self._writing():
            earlier = unflushed_boots(state, boot_id)
            directories = self._directories() if earlier else []
            for directory in directories:
                damage_mark(directory).touch(0o600)
            for parent in {directory.parent for directory in directories}:
                sync_path(parent)
            for path in earlier:
                path.unlink()

    def begin(self) -> None:
        """Records that jobs may now write files. Raises the same errors as the constructor."""
        with self._writing():
            self._unflushed.touch(0o600)
            sync_path(self._state)

    def close(self) -> None:
        """Flushes the directories after a shutdown. Call it once nothing writes to them."""
        if not self.is_shutting_down:
            return
        try:
            for path in {path.stat().st_dev: path.parent for path in self._directories()}.values():
                with open_directory(path.resolve()) as fd:
                    syncfs(fd)
            self._unflushed.unlink(missing_ok=True)
            sync_path(self._state)
        except OSError as error:
            _log.warning("failed to flush the jobs' directories: %s", error.strerror)

    def _directories(self) -> list[Path]:
        return [path for glob in _DIRECTORIES for path in self._state.glob(glob) if path.is_dir()]

    @contextmanager
    def _writing(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            raise NodeError(
                f"failed to write to the state directory {self._state}: {error.strerror}",
                code="MX2007" if is_full else "MX2008",
                hint="check the disk and its free space, then start the node again",
            ) from error
