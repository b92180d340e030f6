"""Stores a directory's last use, in a file that is locked while a job runs there.

The file is in `RECORDS_DIR` beside the directory. So the directory starts empty, and cleaning it
does not delete the record. A process that can replace the record can also rename the directory.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import stat
import struct
import weakref
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Final, Self

import msgspec

from maxwell.records.directory_use import DirectoryUse
from maxwell.records.run_marks import hide_from_git
from maxwell.util.syscalls import birth_time_ns

RECORDS_DIR: Final = ".maxwell-tasks"
_RECORD_BYTES: Final = 512
"""A record is padded to one sector, so that a single write replaces it, or else nothing does."""
_FLOCK: Final = struct.Struct("hhqqi4x")
_FILE: Final = os.O_NOFOLLOW | os.O_NONBLOCK
_DIRECTORY: Final = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW


class RecordState(IntEnum):
    """The result of `probe`."""

    MISSING = 0
    FREE = 1
    LOCKED = 2


class Record(msgspec.Struct, frozen=True):
    """The last use of a directory.

    Attributes:
        is_created: whether Maxwell created it or found it empty, so that it has only jobs' files.
        directory_id: tells the directory from one that the user has put in its place.
        file_id: the same for the record's file. If that was copied, so was the directory.
    """

    use: DirectoryUse
    is_created: bool
    directory_id: str
    file_id: str


class RecordFile:
    """The open record of the directory at `path`, which has no links. Methods raise `OSError`."""

    def __init__(self, path: Path, *, creates: bool = False) -> None:
        self.path: Final = path
        parent = os.open(path.parent, _DIRECTORY)
        try:
            self._parent_status = os.fstat(parent)
            self._fd = _open_record(parent, path.name, creates=creates)
        finally:
            os.close(parent)
        self._close = weakref.finalize(self, os.close, self._fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the file, which releases its lock."""
        self._close()

    def read(self) -> Record | None:
        """Returns the stored record, whose directory may be gone."""
        try:
            return msgspec.json.decode(os.pread(self._fd, _RECORD_BYTES, 0), type=Record)
        except msgspec.DecodeError, UnicodeError:
            return None

    def current(self) -> Record | None:
        """Returns the record if it describes the directory that is at `path` now."""
        record = self.read()
        if record is None or not (found := directory_id(self.path)):
            return None
        is_same = record.directory_id == found or record.file_id != _identity(self._fd)
        return record if is_same else None

    def write(self, use: DirectoryUse, *, is_created: bool, directory: Path | None = None) -> None:
        """Records a use of the directory at `path`, or of a `directory` that will move there."""
        record = Record(use, is_created, directory_id(directory or self.path), _identity(self._fd))
        os.pwrite(self._fd, msgspec.json.encode(record).ljust(_RECORD_BYTES), 0)

    def first_use_ns(self) -> int:
        """Returns when the directory got its first record, or else its latest."""
        return birth_time_ns(self._fd) or os.fstat(self._fd).st_mtime_ns

    def try_lock(self, *, is_exclusive: bool) -> bool:
        """Takes or converts the lock. Jobs share it, and a rename needs it exclusively."""
        kind = fcntl.F_WRLCK if is_exclusive else fcntl.F_RDLCK
        try:
            fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, 0, 0, 0))
        except OSError as error:  # Any other error means that the file system has no locks.
            return error.errno not in (errno.EAGAIN, errno.EACCES)
        return True

    def is_locked(self) -> bool:
        """Returns whether another holder has the lock, without getting in the way of one."""
        return _is_locked(self._fd)

    def move_to(self, target: RecordFile, use: DirectoryUse) -> None:
        """Renames the directory within its parent. It has a current record at every moment."""
        target.write(use, is_created=True, directory=self.path)
        parent = os.open(self.path.parent, _DIRECTORY)
        try:
            if not os.path.samestat(os.fstat(parent), self._parent_status):
                raise OSError(errno.ESTALE, "its parent directory was replaced")
            os.rename(self.path.name, target.path.name, src_dir_fd=parent, dst_dir_fd=parent)
        finally:
            os.close(parent)


def append_note(directory: Path, name: str, text: str) -> None:
    """Adds to a file beside the records, without following a job's links. Raises `OSError`."""
    (directory / RECORDS_DIR).mkdir(exist_ok=True)
    records = os.open(directory / RECORDS_DIR, _DIRECTORY)
    try:
        hide_from_git(Path(), records)
        fd = os.open(name, _FILE | os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666, dir_fd=records)
    finally:
        os.close(records)
    with open(fd, "wb") as file:
        file.write(os.fsencode(text))


def current_record(path: Path) -> Record | None:
    """Returns the record of an existing directory, if it has a readable one."""
    with suppress(OSError), RecordFile(path) as file:
        return file.current()
    return None


def probe(path: str) -> RecordState:
    """Looks at a directory's record as cheaply as possible, for a pass over a whole task list."""
    parent, _, name = path.rpartition("/")
    try:
        fd = os.open(f"{parent}/{RECORDS_DIR}/{_file_name(name)}", os.O_RDONLY | _FILE)
    except OSError:
        return RecordState.MISSING
    try:
        return RecordState.LOCKED if _is_locked(fd) else RecordState.FREE
    finally:
        os.close(fd)


def directory_id(path: Path) -> str:
    """Identifies a directory across renames and reboots. It is empty for anything else."""
    try:
        fd = os.open(path, _DIRECTORY)
    except OSError:
        return ""
    try:
        return _identity(fd)
    finally:
        os.close(fd)


def _identity(fd: int) -> str:
    """A file system may give a deleted directory's inode number to the very next one."""
    return f"{os.fstat(fd).st_ino}-{birth_time_ns(fd)}"


def _is_locked(fd: int) -> bool:
    try:
        found = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except OSError:  # The file system has no locks.
        return False
    return _FLOCK.unpack(found)[0] != fcntl.F_UNLCK


def _file_name(directory_name: str) -> str:
    return hashlib.sha256(os.fsencode(directory_name)).hexdigest()[:32]


def _open_record(parent: int, name: str, *, creates: bool) -> int:
    is_new = False
    if creates:
        with suppress(FileExistsError):
            os.mkdir(RECORDS_DIR, dir_fd=parent)
            is_new = True
    records = os.open(RECORDS_DIR, _DIRECTORY, dir_fd=parent)
    try:
        if is_new and os.access(name, os.F_OK, dir_fd=parent):
            # The user's own directory may be in a repository whose diff is the answer.
            hide_from_git(Path(), records)
        flags = _FILE | (os.O_RDWR | os.O_CREAT if creates else os.O_RDONLY)
        fd = os.open(_file_name(name), flags, 0o666, dir_fd=records)
    finally:
        os.close(records)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "its record is not a file")
    return fd
