"""Compares the use of descriptors and processes with the limits that Linux enforces.

Part of each limit is a reserve that no new job may take. It is for the engine's database, logs and
connections, and for the files and processes that running jobs add later.
"""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from typing import Final

from maxwell.energy.cgroup_limits import task_limits
from maxwell.runtimes.command.kernel_files import read_kernel_file
from maxwell.runtimes.command.process_tree import user_thread_count

DESCRIPTORS_RESERVED: Final = 96
"""Kept in addition to an eighth of the limit. A fleet's output files alone take up to 64."""
TASKS_RESERVED_MAX: Final = 256
"""A quarter of a process limit is kept, up to this many processes and threads."""


def descriptor_shortage(count: int) -> str:
    """Names the limit that keeps the engine or a cell from holding `count` descriptors, if any."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if count <= limit - limit // 8 - DESCRIPTORS_RESERVED:
        return ""
    return f"the limit of {limit:,} open files (ulimit -n)"


def host_shortage(*, descriptors: int, tasks: int) -> str:
    """Names the limit that leaves no room for more descriptors or tasks; empty if there is room."""
    with suppress(OSError, ValueError):  # Without `/proc`, only a failed start reveals a limit.
        # Linux 6.2 and later report the count as the directory's size.
        count = os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))
        return (
            descriptor_shortage(count + descriptors)
            or _file_table_shortage(descriptors)
            or _task_shortage(tasks)
        )
    return ""


def _file_table_shortage(descriptors: int) -> str:
    used, _, limit = map(int, read_kernel_file("/proc/sys/fs/file-nr").split())
    if used + descriptors + DESCRIPTORS_RESERVED <= limit or os.geteuid() == 0:
        return ""
    return f"the machine's limit of {limit:,} open files (fs.file-max)"


def _task_shortage(tasks: int) -> str:
    def has_room(used: int, limit: int) -> bool:
        return used + tasks <= limit - min(limit // 4, TASKS_RESERVED_MAX)

    for used, limit in task_limits():
        if not has_room(used, limit):
            return f"the cgroup's limit of {limit:,} processes (pids.max)"
    limit, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    if limit == resource.RLIM_INFINITY or os.getuid() == 0:
        return ""
    # The machine's total is an upper bound, and much cheaper to read than the user's.
    total = int(read_kernel_file("/proc/loadavg").split()[3].partition(b"/")[2])
    if has_room(total, limit) or has_room(user_thread_count(), limit):
        return ""
    return f"the limit of {limit:,} processes (ulimit -u)"
