"""Decides how many tasks this machine can run at once."""

import os
from itertools import accumulate
from pathlib import Path
from statistics import mean
from typing import NamedTuple

# Each running task also has trial.py, a Harbor process and a VM monitor.
OVERHEAD_MIB = 768


class Size(NamedTuple):
    """The resources of a sandbox or a machine."""

    cores: int
    memory_mib: int


def machine_size(memory_field: str) -> Size:
    """Returns the usable cores, and a field of /proc/meminfo within this process's cgroup limit."""
    fields = Path("/proc/meminfo").read_text().split()
    memory_mib = int(fields[fields.index(f"{memory_field}:") + 1]) >> 10
    group = Path(Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip())
    for ancestor in (group, *group.parents):
        file = "/sys/fs/cgroup" / ancestor / "memory.max"
        if file.exists() and (limit := file.read_text().strip()).isdigit():
            memory_mib = min(memory_mib, int(limit) >> 20)
    return Size(len(os.sched_getaffinity(0)), memory_mib)


def parallel_tasks(tasks: list[Size], machine: Size) -> int:
    """Returns how many tasks fit: the largest ones in memory, and average ones on the cores."""
    largest_first = sorted((task.memory_mib + OVERHEAD_MIB for task in tasks), reverse=True)
    by_memory = sum(total <= machine.memory_mib for total in accumulate(largest_first))
    by_cores = int(machine.cores / mean(task.cores for task in tasks))
    return max(1, min(by_memory, by_cores))
