"""Locks and temporary directories for building files in the VM data directory."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, Self

from maxwell.errors import VmError
from maxwell.runtimes.vm.storage import DIRECTORY_VARIABLE, vm_directory
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from pathlib import Path

_TURN_POLL_S: Final = 0.2


class Notice(str):
    """A progress report that also deserves a warning, which is the same for all jobs."""

    __slots__ = ("warning",)
    warning: str

    def __new__(cls, step: str, warning: str) -> Self:
        notice = super().__new__(cls, step)
        notice.warning = warning
        return notice


def no_progress(_step: str) -> None:
    """Discards progress reports."""


def without_repeats(progress: Callable[[str], None]) -> Callable[[str], None]:
    """Returns a callback that passes on each step once, although a pull repeats it."""
    previous = ""

    def report(step: str) -> None:
        nonlocal previous
        if step != previous:
            previous = str(step)  # A `Notice` cannot be serialized.
            progress(previous)

    return report


def subdirectory(name: str) -> Path:
    """Creates a directory in the VM data directory if needed, and returns it."""
    vm_directory().mkdir(mode=0o700, parents=True, exist_ok=True)
    path = vm_directory() / name
    path.mkdir(exist_ok=True)
    return path


@contextmanager
def locked(name: str, on_wait: Callable[[], None] | None = None) -> Generator[None]:
    """Holds an exclusive lock against other threads and processes."""
    with (subdirectory("locks") / name).open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if on_wait is not None:
                on_wait()
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


class Turn:
    """A lock that only orders work, so that its holder may let others pass."""

    def __init__(self, descriptor: int, on_poll: Callable[[], None]) -> None:
        self._descriptor = descriptor
        self._on_poll = on_poll

    def take(self) -> None:
        """Waits for the turn, unless it is held already."""
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            self._on_poll()
            time.sleep(_TURN_POLL_S)

    def give_up(self) -> None:
        """Releases the turn, if it is held."""
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)


@contextmanager
def taking_turn(name: str, on_poll: Callable[[], None]) -> Generator[Turn]:
    """Holds a lock that others may keep for hours. `on_poll` may raise to end the wait."""
    with (subdirectory("locks") / name).open("ab") as file:
        turn = Turn(file.fileno(), on_poll)
        turn.take()
        yield turn


@contextmanager
def staging_directory() -> Generator[Path]:
    """Yields a temporary directory from which files can be renamed into the store.

    The directory is locked while in use, so that one left by a killed process can be deleted.
    """
    remove_abandoned_directories()
    with locked("staging"):
        path = subdirectory("staging") / os.urandom(8).hex()
        path.mkdir(mode=0o700)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
    try:
        yield path
    finally:
        remove_tree(path)
        os.close(descriptor)


def remove_abandoned_directories() -> None:
    """Deletes the staging directories of processes that were killed."""
    with locked("staging"):
        for path in subdirectory("staging").iterdir():
            with suppress(OSError):
                descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    remove_tree(path)
                finally:
                    os.close(descriptor)


def grant_owner_access(root: Path) -> None:
    """Lets the owner read each file and modify each directory. Does not follow links."""
    pending = [str(root)]
    while pending:
        path = pending.pop()
        mode = os.lstat(path).st_mode
        needed = stat.S_IRWXU if stat.S_ISDIR(mode) else stat.S_IRUSR if stat.S_ISREG(mode) else 0
        if mode & needed != needed:
            os.chmod(path, stat.S_IMODE(mode) | needed)
        if stat.S_ISDIR(mode):
            pending += (os.path.join(path, name) for name in os.listdir(path))


def disk_full_error(action: str) -> VmError:
    return VmError(
        f"cannot {action}: no space left in {vm_directory()}",
        code="MX2104",
        hint=f"free some space, for example with `maxwell image rm`, or set {DIRECTORY_VARIABLE} "
        "to a directory on another disk",
    )


@contextmanager
def translate_os_errors(action: str) -> Generator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise disk_full_error(action) from error
        path = f": {error.filename}" if error.filename else ""
        raise VmError(
            f"cannot {action}: {error.strerror or error}{path}",
            code="MX2104",
            hint=f"check the permissions of {vm_directory()}, or set {DIRECTORY_VARIABLE}",
        ) from error
