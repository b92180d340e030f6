"""Measures resident memory across processes, counting shared pages once."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from maxwell.executor.kernel_files import counter, read_kernel_file
from maxwell.executor.process_tree import stat_fields

if TYPE_CHECKING:
    from collections.abc import Iterable

RUNNABLE_PER_CORE_MAX: Final = 8
"""Runnable processes per core above which the host counts as overloaded."""
PAGE_BYTES: Final = os.sysconf("SC_PAGESIZE")


class MemorySample:
    """The memory counters of a process tree.

    Attributes:
        held_bytes: anonymous, memfd and tmpfs memory, without page cache.
        shared_bytes: the memfd and tmpfs part of `held_bytes`.
        huge_bytes: the part of `held_bytes` in transparent huge pages.
        allocations: cumulative page faults that may have allocated memory.
        huge_allocations: those that allocated a huge page; None if the kernel does not count them.
        includes_exited: whether `allocations` covers processes that the supervisor has reaped.
    """

    held_bytes = 0
    shared_bytes = 0
    huge_bytes = 0
    allocations = 0
    huge_allocations: int | None = None
    includes_exited = False


def resident_bytes(pid: int) -> int:
    """Returns a process's RSS, which is cheap to read but counts shared pages in full."""
    try:
        return int(read_kernel_file(f"/proc/{pid}/statm").split()[1]) * PAGE_BYTES
    except (OSError, IndexError):
        return 0


def anonymous_bytes(pid: int) -> int:
    """Returns a process's resident anonymous memory, without taking its mmap lock."""
    try:
        _, resident, shared, *_ = read_kernel_file(f"/proc/{pid}/statm").split()
    except (OSError, ValueError):
        return 0
    return (int(resident) - int(shared)) * PAGE_BYTES


def sample_processes(pids: Iterable[int]) -> tuple[int, MemorySample]:
    """Returns the total proportional set size (PSS) of processes, and their memory counters.

    The kernel walks the page tables, which takes a few milliseconds per GiB. Falls back to RSS if
    access is denied, as for another user's process.
    """
    total_bytes, largest_bytes, sample = 0, 0, MemorySample()
    for pid in pids:
        try:
            text = read_kernel_file(f"/proc/{pid}/smaps_rollup")
        except OSError:
            total_bytes += resident_bytes(pid)
            sample.held_bytes += anonymous_bytes(pid)
            continue
        pss_kib = counter(text, b"Pss:")
        total_bytes += pss_kib * 1_024
        sample.held_bytes += (pss_kib - counter(text, b"Pss_File:")) * 1_024
        sample.huge_bytes += counter(text, b"AnonHugePages:") * 1_024
        largest_bytes = max(largest_bytes, counter(text, b"Anonymous:") * 1_024)
    # A child that is forking or exiting is not read, but still lowers its parent's PSS.
    sample.held_bytes = max(sample.held_bytes, largest_bytes)
    return total_bytes, sample


def minor_faults(pids: Iterable[int]) -> int:
    """Returns the page faults without disk I/O of processes and of the children that they reaped.

    `pids` must list parents first, so that a child that exits meanwhile is not counted twice.
    """
    return sum(int(fields[7]) + int(fields[8]) for fields in map(stat_fields, pids) if fields)


def is_host_overloaded(cores: int) -> bool:
    """Returns whether the run queue is long enough to cause scheduling delays."""
    try:
        running = int(read_kernel_file("/proc/loadavg").split()[3].partition(b"/")[0])
    except (OSError, IndexError, ValueError):
        return False
    return running > RUNNABLE_PER_CORE_MAX * cores
