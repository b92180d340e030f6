"""Reads the current process's cgroup memory, CPU and process limits (v1 and v2).

A limit applies to all descendant cgroups. In a container, the mounted hierarchy may be rooted at
the container's cgroup while `/proc/self/cgroup` gives a path from the host's root. That path then
does not exist, and the mount root is the process's cgroup.
"""

from __future__ import annotations

import os
from contextlib import suppress
from fractions import Fraction
from functools import cache
from itertools import dropwhile
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.host_paths import HostPaths

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

NO_LIMIT_BYTES: Final = 1 << 62
"""Threshold for "unlimited", which cgroup v1 reports as a value just below 2^63."""


class GroupLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The effective cgroup limits of a process. None means unlimited."""

    memory_bytes: int | None = None
    cores: Fraction | None = None
    """The CPU quota in cores, such as 3/2."""


def group_limits(host: HostPaths | None = None) -> GroupLimits:
    """Returns the tightest limits among this process's cgroups and their ancestors."""
    memory: list[int] = []
    cores: list[Fraction] = []
    for directory in _cgroup_directories(HostPaths() if host is None else host):
        memory += _memory_limits(directory)
        quota = _read_integers(directory / "cpu.max")
        quota = quota or _read_integers(
            directory / "cpu.cfs_quota_us", directory / "cpu.cfs_period_us"
        )
        if len(quota) == 2 and min(quota) > 0:
            cores.append(Fraction(*quota))
    return GroupLimits(memory_bytes=min(memory, default=None), cores=min(cores, default=None))


def available_memory_bytes(host: HostPaths | None = None) -> int:
    """Returns the memory that the machine and this process's cgroups provide without swapping."""
    host = HostPaths() if host is None else host
    available_kib = _read_counters(host.procfs / "meminfo").get("MemAvailable:")
    available = physical_memory_bytes() if available_kib is None else available_kib << 10
    for directory in _memory_cgroups(host):
        if limits := _memory_limits(directory):
            available = min(available, min(limits) - _unreclaimable_bytes(directory))
    return max(0, available)


def bytes_until_group_kill(host: HostPaths | None = None) -> int | None:
    """Returns the memory and swap that are left before Linux kills this process with its cgroup.

    The result is None unless an enclosing cgroup has `memory.oom.group`.
    """
    host = HostPaths() if host is None else host
    if not (directories := _group_kill_cgroups(host)):
        return None
    machine = _read_counters(host.procfs / "meminfo")
    free = machine.get("MemAvailable:", physical_memory_bytes() >> 10) << 10
    swap = machine.get("SwapFree:", 0) << 10
    for directory in directories:
        for limit in _read_integers(directory / "memory.max"):
            free = min(free, limit - _unreclaimable_bytes(directory))
        if values := _read_integers(
            directory / "memory.swap.max", directory / "memory.swap.current"
        ):
            swap = min(swap, values[0] - values[1])
    return max(0, free) + max(0, swap)


@cache
def _group_kill_cgroups(host: HostPaths) -> list[Path]:
    """Returns the innermost cgroup that is killed as a whole, and its ancestors.

    The cgroups further in are left out, because their limits kill only one process.
    """
    return list(
        dropwhile(
            lambda path: _read_integers(path / "memory.oom.group") != [1], _memory_cgroups(host)
        )
    )


def _memory_limits(directory: Path) -> list[int]:
    limits: list[int] = []
    for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
        limits += _read_integers(directory / name)
    return [limit for limit in limits if limit < NO_LIMIT_BYTES]


def _unreclaimable_bytes(directory: Path) -> int:
    """Returns a cgroup's memory without its caches, which Linux drops before it kills."""
    counters = _read_counters(directory / "memory.stat")
    if current := _read_integers(directory / "memory.current"):
        caches = ("active_file", "inactive_file", "slab_reclaimable")
        return current[0] - sum(counters.get(name, 0) for name in caches)
    # Cgroup v1 does not say how much of its kernel memory is a cache.
    return counters.get("total_rss", 0) + counters.get("total_shmem", 0)


@cache
def _memory_cgroups(host: HostPaths) -> list[Path]:
    return [path for path in _cgroup_directories(host) if os.path.exists(path / "memory.stat")]


def physical_memory_bytes() -> int:
    """Returns the machine's total memory, whatever the cgroup's limit."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def task_limits() -> Iterator[tuple[int, int]]:
    """Yields the task count and the limit of each of this process's cgroups that has a limit."""
    for directory in _task_cgroups():
        if values := _read_integers(directory / "pids.max", directory / "pids.current"):
            yield values[1], values[0]


@cache
def _task_cgroups() -> list[Path]:
    return [path for path in _cgroup_directories(HostPaths()) if os.path.exists(path / "pids.max")]


def _cgroup_directories(host: HostPaths) -> Iterator[Path]:
    """Yields the directories of this process's cgroups and their ancestors."""
    root = host.sysfs / "fs" / "cgroup"
    try:
        text = (host.procfs / "self/cgroup").read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        text = "0::/"
    for line in text.splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        names = [word for word in path.split("/") if word]
        if ".." in names:
            names = []  # outside this process's cgroup namespace
        # In hybrid mode, cgroup v2 is mounted as `unified`.
        for tree in (root / (controllers or "unified"), *(() if controllers else (root,))):
            for depth in range(len(names), -1, -1):
                yield tree.joinpath(*names[:depth])


def _read_counters(path: Path) -> dict[str, int]:
    """Returns the number after the first word of each line, or nothing if that fails."""
    with suppress(OSError, ValueError, IndexError):
        lines = map(str.split, path.read_text(encoding="ascii").splitlines())
        return {words[0]: int(words[1]) for words in lines}
    return {}


def _read_integers(*paths: Path) -> list[int]:
    """Returns the integers in the files, or [] if any is unreadable or contains `max`."""
    try:
        return [int(word) for path in paths for word in path.read_text(encoding="ascii").split()]
    except OSError, ValueError:
        return []
