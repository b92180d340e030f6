"""A run's private temporary directories and the environment of its subprocesses.

Compiled code is stored on disk and usage counters in shared memory, in directories with mode 0700.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import msgspec

from maxwell.util.file_locks import is_locked

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - uses a private subdirectory
MARK_VARIABLE: Final = "MAXWELL_NODE_MARK"
"""Environment variable that marks a daemon's descendants, which must exit with it."""
_PREFIX: Final = "maxwell-"
_MARKER_FILE: Final = ".made-by-a-run"
"""Marker file that distinguishes a run's directory from a user's with a similar name. The run holds
a lock on it, because pids are ambiguous when containers share a directory.
"""


def child_environment() -> dict[str, str]:
    """Returns the environment for subprocesses, with this package on PYTHONPATH."""
    import maxwell

    environ = dict(os.environ)
    package = os.path.dirname(os.path.dirname(os.path.abspath(maxwell.__file__)))
    existing = environ.get("PYTHONPATH")
    environ["PYTHONPATH"] = package if not existing else f"{package}{os.pathsep}{existing}"
    # Prevent imports from the working directory.
    environ["PYTHONSAFEPATH"] = "1"
    return environ


class WorkDir:
    """Manages a run's temporary directories and removes those left by killed runs.

    Args:
        meters: a caller-managed path for the usage counters, if they must outlive this process.
    """

    def __init__(self, *, meters: Path | None = None) -> None:
        shared = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else None
        temporary = Path(tempfile.gettempdir())
        if not _is_utf8(temporary):
            temporary = Path("/tmp")  # noqa: S108 - uses a private subdirectory
        for parent in {temporary, *([shared] if shared else [])}:
            _remove_stale(parent)
        prefix = f"{_PREFIX}{os.getpid()}-"
        self.directory = Path(tempfile.mkdtemp(prefix=prefix, dir=temporary))
        self.shared = Path(tempfile.mkdtemp(prefix=prefix, dir=shared))
        """A directory in shared memory, if the host has any."""
        self._disk: Path | None = None
        self._marker_fds = [
            _create_marker(directory) for directory in (self.directory, self.shared)
        ]
        self.slots: Final = self.shared / "slots" if meters is None else meters
        """The memory-mapped file that holds each process's usage counters."""

    def on_disk(self, parent: Path) -> Path:
        """Returns a private directory in `parent`, for data that must not be kept in memory.

        Raises:
            OSError: the directory cannot be created.
        """
        if self._disk is None:
            parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _remove_stale(parent)
            self._disk = Path(tempfile.mkdtemp(prefix=f"{_PREFIX}{os.getpid()}-", dir=parent))
            self._marker_fds.append(_create_marker(self._disk))
        return self._disk

    def utf8_path(self, path: Path) -> str:
        """Returns a UTF-8 path for use in messages, creating a symlink if `path` is not UTF-8."""
        if _is_utf8(path):
            return str(path)
        link = self.directory / f"link-{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}"
        if not link.is_symlink():
            link.symlink_to(path)
        return str(link)

    def close(self) -> None:
        for directory in filter(None, (self.directory, self.shared, self._disk)):
            shutil.rmtree(directory, ignore_errors=True)
        while self._marker_fds:
            os.close(self._marker_fds.pop())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def encode_sorted_json(data: object) -> bytes:
    """Encodes JSON with sorted keys, tolerating file names that are not UTF-8."""
    try:
        return msgspec.json.encode(data, enc_hook=str, order="sorted")
    except UnicodeEncodeError:
        return json.dumps(msgspec.to_builtins(data, enc_hook=str), sort_keys=True).encode()


def _is_utf8(path: Path) -> bool:
    try:
        str(path).encode()
    except UnicodeEncodeError:
        return False
    return True


def _create_marker(directory: Path) -> int:
    """Creates and locks a run directory's marker file; returns its descriptor."""
    temp_path = directory / f"{_MARKER_FILE}.draft"
    descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with suppress(OSError):  # The file system may not support locks.
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    temp_path.rename(directory / _MARKER_FILE)
    return descriptor


def _remove_stale(parent: Path) -> None:
    """Removes the temporary directories and guest API sockets of runs that were killed."""
    for directory in parent.glob(f"{_PREFIX}[0-9]*-*"):
        pid = directory.name.removeprefix(_PREFIX).partition("-")[0]
        if not pid.isdigit() or _is_alive(int(pid)):
            continue
        try:
            if directory.suffix == ".sock" and directory.lstat().st_uid == os.getuid():
                _remove_unbound_socket(directory)
                continue
            marker = directory / _MARKER_FILE
            is_stale = (
                directory.lstat().st_uid == os.getuid()
                and marker.is_file()
                and not is_locked(marker)
            )
        except OSError:
            continue
        if is_stale and not directory.is_symlink():
            shutil.rmtree(directory, ignore_errors=True)


def _remove_unbound_socket(path: Path) -> None:
    """Removes a stream socket unless a live run, in any pid namespace, is bound to it."""
    import socket

    # Linux rejects a probe of the wrong type with EPROTOTYPE only while the socket is bound.
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        if path.is_socket() and probe.connect_ex(str(path)) == errno.ECONNREFUSED:
            path.unlink()


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
