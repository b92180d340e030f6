"""Size-limited reads and `cp`-style writes of user-specified files.

Regular files are replaced atomically where possible, and retain their permissions, owner and hard
links. Devices, FIFOs and symlinks are written through, never replaced.
"""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.util import fdio
from maxwell.util.durability import sync_name

if TYPE_CHECKING:
    from collections.abc import Callable

LINKS_MAX: Final = 40
"""Maximum length of a symlink chain, as in Linux."""
CHUNK_BYTES: Final = 1 << 20
_IN_PLACE_ERRNOS: Final = frozenset(
    {errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY, errno.ENOTSUP}
)
"""Errors that force an in-place write instead of an atomic rename: the directory is read-only, the
file is a mount point, or its owner and attributes cannot be copied.
"""

Source = bytes | Path
"""Content to write: bytes, or the path of a regular file to copy."""


def read_file(path: Path, bytes_max: int) -> bytes:
    """Reads a regular file of at most `bytes_max` bytes. Never blocks on a FIFO.

    Raises:
        OSError: the read failed; EINVAL for a non-regular file, EFBIG if it is too large.
    """

    def opener(name: str, flags: int) -> int:
        return os.open(name, flags | os.O_NONBLOCK | os.O_NOCTTY)

    # Unlike `os.fdopen`, this closes the descriptor when it rejects a directory.
    with open(path, "rb", opener=opener) as file:
        existing = os.fstat(file.fileno())
        if not stat.S_ISREG(existing.st_mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
        # The file may grow while it is read, and procfs files report a size of zero.
        data = b"" if existing.st_size > bytes_max else file.read(bytes_max + 1)
        if existing.st_size > bytes_max or len(data) > bytes_max:
            raise OSError(errno.EFBIG, f"larger than {size_text(bytes_max)}", str(path))
        return data


def read_stream(path: Path, bytes_max: int) -> bytes:
    """Like `read_file`, but also reads a pipe, socket or terminal to its end."""
    descriptor = _own_descriptor(path)  # A socket or another user's pipe cannot be opened again.
    with open(path if descriptor is None else descriptor, "rb", closefd=descriptor is None) as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise OSError(errno.EFBIG, f"larger than {size_text(bytes_max)}", str(path))
    return data


def is_same_file(path: Path, earlier: os.stat_result) -> bool:
    """Returns False if a file has been deleted, moved or replaced."""
    try:
        return os.path.samestat(path.stat(), earlier)
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)


def size_text(size: int) -> str:
    """Formats a byte count in the largest binary unit that divides it exactly.

    >>> size_text(4 << 20), size_text(65_537)
    ('4 MiB', '65,537 bytes')
    """
    for unit, step in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size >= step and size % step == 0:
            return f"{size // step:,} {unit}"
    return f"{size:,} bytes"


def write_file(path: Path, data: bytes, *, secret: bool = False, wait: bool = True) -> None:
    """Writes to a user-specified path.

    Args:
        path: the destination, whose directory must exist.
        data: the complete new content.
        secret: make the file readable only by its owner; a newly created file is fsynced.
        wait: block until a FIFO has a reader. If False, data that would block is dropped.

    Raises:
        OSError: the write failed. A regular file is left unchanged.
    """
    descriptor = _own_descriptor(path)
    if descriptor is not None:
        # For a redirected `/dev/stdout`, append to earlier output instead of truncating it.
        sys.stdout.flush()
        fdio.write_all(descriptor, data)
        return
    try:
        existing = path.stat()
    except FileNotFoundError:
        existing = None
    if existing is not None and not stat.S_ISREG(existing.st_mode):
        _write_through(path, data, wait=wait)
        return
    # Preserve symlinks, including dangling ones.
    target = Path(os.path.realpath(path))
    if existing is not None and not os.access(target, os.W_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
    put_file(target, data, secret=secret)


def put_file(
    target: Path, source: Source, *, mode: int = 0o666, secret: bool = False, sync: bool = False
) -> None:
    """Creates or replaces a regular file without following symlinks.

    Args:
        mode: permissions of a new file, before the umask. An existing file retains its own.
        secret: make the file readable only by its owner. Implies `sync`.
        sync: flush the file and its name to disk, unless it has to be overwritten in place.

    Raises:
        OSError: the write failed. The file is left unchanged.
    """
    try:
        existing = target.lstat()
    except FileNotFoundError:
        existing = None
    if existing is None or existing.st_nlink == 1:
        try:
            _replace(
                target, source, existing, mode=0o600 if secret else mode, secret=secret, sync=sync
            )
        except OSError as error:
            if existing is None or error.errno not in _IN_PLACE_ERRNOS:
                raise
        else:
            return
    if secret:
        target.chmod(0o600)
    _overwrite(target, source)


def copy_content(source: Path, target: Path, *, is_cancelled: Callable[[], bool]) -> None:
    """Copies a regular file to a new path, preserving sparse regions.

    Raises:
        KeyboardInterrupt: `is_cancelled`, which is polled before each MiB, returned True.
        OSError: a read or write failed.
    """
    with source.open("rb") as src, target.open("xb") as dst:
        if os.fstat(src.fileno()).st_size:
            _copy_data(src.fileno(), dst.fileno(), is_cancelled=is_cancelled)
        else:  # procfs files report a size of zero regardless of content
            shutil.copyfileobj(src, dst)


def _replace(
    target: Path,
    source: Source,
    existing: os.stat_result | None,
    *,
    mode: int,
    secret: bool,
    sync: bool,
) -> None:
    dst = target.parent / f".maxwell-{os.getpid()}-{secrets.token_hex(4)}"
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    descriptor = os.open(dst, flags, mode)
    try:
        try:
            if existing is not None:
                _copy_metadata(descriptor, target, existing)
            if secret:
                os.fchmod(descriptor, mode)
            write_content(source, descriptor)
            if secret or sync:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
        dst.replace(target)
    except BaseException:
        dst.unlink(missing_ok=True)
        raise
    if secret or sync:
        sync_name(target)


def _overwrite(target: Path, source: Source) -> None:
    """Overwrites a file in place so that all its hard links see the new content.

    Space is allocated first, so a full disk leaves the file unchanged.
    """
    descriptor = os.open(target, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        size_before = os.fstat(descriptor).st_size
        try:
            for start, end in _source_extents(source):
                if end > size_before:
                    os.posix_fallocate(descriptor, start, end - start)
        except OSError as error:
            if error.errno not in {errno.EOPNOTSUPP, errno.EINVAL}:
                os.ftruncate(descriptor, size_before)
                raise
        write_content(source, descriptor)
    finally:
        os.close(descriptor)


def _copy_metadata(descriptor: int, target: Path, original: os.stat_result) -> None:
    """Copies the owner, extended attributes and permissions of `target` to a new file."""
    dst = os.fstat(descriptor)
    if (dst.st_uid, dst.st_gid) != (original.st_uid, original.st_gid):
        os.fchown(descriptor, original.st_uid, original.st_gid)
    names: list[str] = []
    # Not every file system has attributes.
    with suppress(OSError):
        names = os.listxattr(target)
    for name in names:
        os.setxattr(descriptor, name, os.getxattr(target, name))
    os.fchmod(descriptor, stat.S_IMODE(original.st_mode) & 0o777)


def _write_through(path: Path, data: bytes, *, wait: bool) -> None:
    flags = os.O_WRONLY | os.O_CLOEXEC | os.O_NOCTTY | (0 if wait else os.O_NONBLOCK)
    try:
        descriptor = os.open(path, flags)
    except OSError as error:
        if not wait and error.errno == errno.ENXIO and path.is_fifo():
            return  # The FIFO has no reader.
        raise
    try:
        with suppress(BlockingIOError):
            _write_all(descriptor, data)
    finally:
        os.close(descriptor)


def write_content(source: Source, descriptor: int) -> None:
    """Writes `source` to a regular file and truncates the file to that length."""
    if isinstance(source, bytes):
        _write_all(descriptor, source)
        os.ftruncate(descriptor, len(source))
        return
    with source.open("rb") as content:
        _copy_data(content.fileno(), descriptor)


def _copy_data(src: int, dst: int, *, is_cancelled: Callable[[], bool] = lambda: False) -> None:
    """Copies data between two file descriptors, preserving sparse regions."""
    size = os.fstat(src).st_size
    offset = 0
    for start, end in fdio.data_extents(src, 0, size):
        _clear(dst, offset, start)
        offset = start
        while offset < end:
            if is_cancelled():
                raise KeyboardInterrupt
            data = os.pread(src, min(CHUNK_BYTES, end - offset), offset)
            if not data:
                break  # The source was truncated during the copy.
            offset += os.pwrite(dst, data, offset)
    _clear(dst, offset, size)
    os.ftruncate(dst, min(size, os.fstat(src).st_size))


def _clear(descriptor: int, start: int, end: int) -> None:
    """Zeroes any existing data in a byte range."""
    for offset, stop in fdio.data_extents(descriptor, start, end):
        while offset < stop:
            offset += os.pwrite(descriptor, bytes(min(CHUNK_BYTES, stop - offset)), offset)


def _source_extents(source: Source) -> list[tuple[int, int]]:
    if isinstance(source, bytes):
        return [(0, len(source))]
    with source.open("rb") as content:
        return list(fdio.data_extents(content.fileno(), 0, source.stat().st_size))


def is_present(path: Path) -> bool:
    """Like `Path.exists`, but raises `OSError` where a closed directory hides the answer."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def _write_all(descriptor: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def _own_descriptor(path: Path) -> int | None:
    """Returns the file descriptor that a path such as `/dev/stdout` refers to, or None."""
    directory = f"/proc/{os.getpid()}/fd"
    for _ in range(LINKS_MAX):
        if path.name.isdecimal() and os.path.realpath(path.parent) == directory:
            return int(path.name)
        if not path.is_symlink():
            return None
        path = path.parent / path.readlink()
    return None
