"""Writes output files atomically, and refuses anything but regular files."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import struct
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.util.durability import sync_path
from maxwell.util.fdio import data_extents

if TYPE_CHECKING:
    from collections.abc import Generator

_CHUNK_BYTES: Final = 1 << 20
_ZEROS: Final = bytes(_CHUNK_BYTES)
_KINDS: Final = {
    stat.S_IFBLK: "a block device",
    stat.S_IFCHR: "a character device",
    stat.S_IFDIR: "a directory",
    stat.S_IFIFO: "a pipe",
    stat.S_IFSOCK: "a socket",
}


def resolve_output(path: Path) -> Path:
    """Returns the real path of an output file, which may not exist yet.

    Raises:
        VmError: MX2210 if it is not a regular file in a writable directory.
    """
    real = Path(os.path.realpath(path))
    with output_errors(path):
        with suppress(FileNotFoundError):
            check_file_type(path, path.stat().st_mode, is_link=path.is_symlink())
        # A mistyped device name would fill the memory that backs /dev.
        if real.is_relative_to("/dev") and not real.is_relative_to("/dev/shm"):  # noqa: S108
            raise _not_a_file(path, "in /dev")
        if not stat.S_ISDIR(real.parent.stat().st_mode):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        if not os.access(real.parent, os.W_OK | os.X_OK):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
    return real


def check_file_type(path: Path, mode: int, *, is_link: bool = False) -> None:
    """Raises MX2210 unless `mode` is that of a regular file."""
    if kind := _KINDS.get(stat.S_IFMT(mode)):
        raise _not_a_file(path, f"a symbolic link to {kind}" if is_link else kind)


@contextmanager
def locked_image(path: Path) -> Generator[int]:
    """Yields a descriptor of an existing image, with a lock that conflicts with QEMU's."""
    with output_errors(path):
        descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    try:
        _lock(descriptor, path, "a running VM or another build")
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def atomic_output(path: Path) -> Generator[int]:
    """Yields a descriptor of an empty file that replaces `path` if the block succeeds.

    A new file is private to its owner, because an image holds credentials.
    """
    partial = path.with_name(f".{path.name}.partial")
    with output_errors(path):
        with suppress(FileNotFoundError):
            # A build that was killed left this file.
            check_file_type(partial, partial.stat().st_mode)
            with locked_image(partial):
                partial.unlink()
        descriptor = os.open(partial, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            _lock(descriptor, path, "another build")
            yield descriptor
            with suppress(FileNotFoundError, PermissionError):
                old = path.stat()
                os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
                os.fchown(descriptor, old.st_uid, old.st_gid)
            os.fsync(descriptor)
            partial.replace(path)
            sync_path(path.parent)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
        finally:
            os.close(descriptor)


def copy_range(source: int, start: int, size: int, target: int, target_start: int) -> None:
    """Copies bytes into a range of `target` that is still a hole, and keeps them sparse."""
    for first, end in data_extents(source, start, start + size):
        position = first
        while data := os.pread(source, min(_CHUNK_BYTES, end - position), position):
            if _ZEROS.startswith(data):
                position += len(data)
            else:
                position += os.pwrite(target, data, target_start + position - start)


def copy_file(source: Path, target: int, target_start: int = 0) -> None:
    """Copies a whole file as `copy_range` does."""
    with source.open("rb") as file:
        copy_range(file.fileno(), 0, source.stat().st_size, target, target_start)


@contextmanager
def output_errors(path: Path) -> Generator[None]:
    """Converts an `OSError` in the block to MX2210."""
    try:
        yield
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        raise VmError(
            f"cannot write {path}: {error.strerror or error}",
            code="MX2210",
            hint="free some space or choose another disk; an existing image is unchanged"
            if is_full
            else "choose a file in a directory that exists and that you can write to",
        ) from error


def _lock(descriptor: int, path: Path, holder: str) -> None:
    whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, whole_file)
    except BlockingIOError, PermissionError:
        raise VmError(
            f"cannot write {path}: it is in use by {holder}",
            code="MX2211",
            hint="stop it, then try again",
        ) from None


def _not_a_file(path: Path, kind: str) -> VmError:
    return VmError(
        f"cannot write {path}: it is {kind}, and the builder writes only regular files",
        code="MX2210",
        hint="give a file name such as node.img; `maxwell docs bare-metal` explains how to copy "
        "the file to a disk",
    )
