"""Linux system calls that Python provides only if it was built against recent system headers.

conda-forge builds Python against glibc 2.17, so it lacks these calls even where the kernel has
them. They go through the C library on every build, so that all builds run the same code.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection
    from ctypes import CDLL

# glibc 2.28 has no wrappers for these. Only Alpha and MIPS processors use other numbers.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
_SYS_CLOSE_RANGE: Final = 436
_MFD_CLOEXEC: Final = 1
_CLONE_NEWNS: Final = 0x20000
_MS_REC_SLAVE: Final = 0x84000
_MNT_DETACH_NOFOLLOW: Final = 0xA
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX_FORMAT: Final = "=I76xqI164x"
"""The mask and the birth time in a `struct statx`."""
_DESCRIPTOR_END: Final = 1 << 31


def pidfd_open(pid: int) -> int:
    """Returns a close-on-exec descriptor of a process, which becomes readable when it exits.

    Raises:
        OSError: the process does not exist, or the kernel is older than 5.3.
    """
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Sends a signal to a process; raises `ProcessLookupError` if it has been reaped."""
    _syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str) -> int:
    """Returns a close-on-exec descriptor of a new, empty file in memory."""
    return _checked(_libc().memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def memory_file(content: bytes) -> int:
    """Returns the descriptor of an unnamed file with the given content."""
    descriptor = memfd_create("maxwell-file")
    os.pwrite(descriptor, content, 0)
    return descriptor


def syncfs(descriptor: int) -> None:
    """Flushes the file system that holds an open file. No build of Python has this call."""
    _checked(_libc().syncfs(descriptor))


def birth_time_ns(descriptor: int) -> int:
    """Returns when an open file was created, or 0 if its file system does not say."""
    import ctypes
    import struct

    status = ctypes.create_string_buffer(struct.calcsize(_STATX_FORMAT))
    if _libc().statx(descriptor, b"", _AT_EMPTY_PATH, _STATX_BTIME, status) < 0:
        return 0
    mask, seconds, nanoseconds = struct.unpack(_STATX_FORMAT, status.raw)
    return seconds * 10**9 + nanoseconds if mask & _STATX_BTIME else 0


def unshare_mounts() -> None:
    """Hides the future mounts of this thread and its children from the rest of the host."""
    _checked(_libc().unshare(_CLONE_NEWNS))
    _checked(_libc().mount(None, b"/", None, _MS_REC_SLAVE, None))


def mount_overlay(target: str, options: str) -> None:
    """Mounts an overlay file system."""
    _checked(_libc().mount(b"overlay", os.fsencode(target), b"overlay", 0, options.encode()))


def unmount(target: str) -> None:
    """Detaches a mount, even if it is in use."""
    _checked(_libc().umount2(os.fsencode(target), _MNT_DETACH_NOFOLLOW))


def close_all_except(kept: Collection[int]) -> None:
    """Closes every descriptor that is not in `kept`.

    On a build without `close_range`, `os.closerange` makes a system call for each number in the
    range, and the descriptor limit can be as high as a billion.
    """
    first = 0
    try:
        for descriptor in (*sorted(kept), _DESCRIPTOR_END):
            if first < descriptor:
                _syscall(_SYS_CLOSE_RANGE, first, descriptor - 1, 0)
            first = descriptor + 1
    except OSError:  # The kernel is older than 5.9, or a container forbids the call.
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            if descriptor not in kept:
                with suppress(OSError):  # The listing includes its own descriptor.
                    os.close(descriptor)


@cache
def _libc() -> CDLL:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def _syscall(*arguments: int) -> int:
    import ctypes

    return _checked(_libc().syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        import ctypes

        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
