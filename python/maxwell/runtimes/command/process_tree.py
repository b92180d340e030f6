"""Reads the state of processes from `/proc`."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from maxwell.runtimes.command.kernel_files import read_kernel_file

TICK_NS: Final = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
HAS_CHILDREN: Final = os.path.exists(f"/proc/self/task/{os.getpid()}/children")
"""Whether the kernel provides `/proc/PID/task/TID/children`."""
_PF_EXITING: Final = 0x4


def stat_fields(pid: int) -> list[bytes]:
    """Returns the fields of `/proc/PID/stat` after the name, which may contain spaces."""
    try:
        text = read_kernel_file(f"/proc/{pid}/stat")
    except OSError:
        return []
    return text[text.rfind(b")") + 1 :].split()


def parent_pid(pid: int) -> int | None:
    """Returns a process's parent: 0 if it has none in this PID namespace, None if it has exited."""
    if not pid:
        return 0  # The kernel reports 0 for a process outside this PID namespace.
    fields = stat_fields(pid)
    return int(fields[1]) if fields else None


def children_of(pid: int) -> list[int]:
    """Returns the children of a process's first thread, if the kernel lists them."""
    with suppress(OSError):
        return [*map(int, read_kernel_file(f"/proc/{pid}/task/{pid}/children").split())]
    return []


def is_alive(pid: int) -> bool:
    """Returns whether a process exists and is not a zombie."""
    return stat_fields(pid)[:1] not in ([], [b"Z"], [b"X"])


def has_exited(pid: int) -> bool:
    """Returns whether a process is known to have exited, or to be in the midst of that.

    Unlike `is_alive`, this does not take an unreadable `/proc`, or the end of only the first of
    several threads, for an exit.
    """
    if fields := stat_fields(pid):
        flags, threads = int(fields[6]), int(fields[17])
        return bool(flags & _PF_EXITING) and threads <= 1
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False


def user_thread_count() -> int:
    """Returns the number of threads that this user is running."""
    user, count = os.getuid(), 0
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            tasks = os.stat(f"/proc/{name}/task")
            count += tasks.st_nlink - 2 if tasks.st_uid == user else 0
    return count
