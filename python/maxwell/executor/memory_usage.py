"""Measures resident memory across processes, counting shared pages once."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from maxwell.executor.kernel_files import read_kernel_file

RUNNABLE_PER_CORE_MAX: Final = 8
"""Runnable processes per core above which the host counts as overloaded."""
_PAGE_BYTES: Final = os.sysconf("SC_PAGESIZE")


def resident_bytes(pid: int) -> int:
    """Returns a process's RSS, which is cheap to read but counts shared pages in full."""
    try:
        return int(read_kernel_file(f"/proc/{pid}/statm").split()[1]) * _PAGE_BYTES
    except (OSError, IndexError):
        return 0


def anonymous_bytes(pid: int) -> int:
    """Returns a process's resident anonymous memory, without taking its mmap lock."""
    try:
        _, resident, shared, *_ = read_kernel_file(f"/proc/{pid}/statm").split()
    except (OSError, ValueError):
        return 0
    return (int(resident) - int(shared)) * _PAGE_BYTES


def proportional_bytes(pid: int) -> int:
    """Returns a process's proportional set size (PSS).

    The kernel walks the page tables, which takes a few milliseconds per GiB. Falls back to RSS if
    access is denied, as for another user's process.
    """
    with suppress(OSError, IndexError):
        text = read_kernel_file(f"/proc/{pid}/smaps_rollup")
        return int(text.partition(b"Pss:")[2].split()[0]) * 1024
    return resident_bytes(pid)


def is_host_overloaded(cores: int) -> bool:
    """Returns whether the run queue is long enough to cause scheduling delays."""
    try:
        running = int(read_kernel_file("/proc/loadavg").split()[3].partition(b"/")[0])
    except (OSError, IndexError, ValueError):
        return False
    return running > RUNNABLE_PER_CORE_MAX * cores
