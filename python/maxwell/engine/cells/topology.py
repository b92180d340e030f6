"""Chooses a node's CPUs, and finds out which of them share a physical core or a cache."""

from __future__ import annotations

import os
import re
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

SYSFS_CPUS: Final = Path("/sys/devices/system/cpu")


class Core(NamedTuple):
    """A CPU, and the lowest-numbered CPUs of its physical core and of its last-level cache."""

    cpu: int
    physical: int
    cache: int


def ordered_cores(cpus: Iterable[int], root: Path = SYSFS_CPUS) -> list[Core]:
    """Returns one thread of each physical core before any second one, grouped by cache."""
    cores = [_read_core(cpu, root / f"cpu{cpu}") for cpu in sorted(cpus)]
    seen, thread_of = Counter[int](), dict[int, int]()
    for core in cores:
        thread_of[core.cpu] = seen[core.physical]
        seen[core.physical] += 1
    return sorted(cores, key=lambda core: (thread_of[core.cpu], core.cache))


def node_cores(count: int) -> list[Core]:
    """Returns the cores of `count` cells. They repeat if this process may use fewer CPUs."""
    cores = ordered_cores(os.sched_getaffinity(0))
    return [cores[number % len(cores)] for number in range(count)]


def cell_cpus(count: int) -> list[int]:
    """Returns the CPU of each of `count` cells; empty if there are too few CPUs to pin them."""
    cpus = [core.cpu for core in node_cores(count)]
    return cpus if len(set(cpus)) == count else []


def _read_core(cpu: int, directory: Path) -> Core:
    physical = _first_cpu(directory / "topology/thread_siblings_list")
    caches = sorted(directory.glob("cache/index[0-9]/shared_cpu_list"))
    cache = _first_cpu(caches[-1]) if caches else None
    return Core(cpu, cpu if physical is None else physical, cache or 0)


def _first_cpu(path: Path) -> int | None:
    """Returns the first number in a CPU list such as `0-3,8`; None if it cannot be read."""
    try:
        match = re.match(rb"\d+", path.read_bytes())
    except OSError:
        return None
    return int(match[0]) if match else None
