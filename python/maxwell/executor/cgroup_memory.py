"""Limits and measures a command's memory with the cgroup v1 or v2 memory controller."""

from __future__ import annotations

import os
from contextlib import suppress

from maxwell.executor.kernel_files import read_kernel_file, write_kernel_file
from maxwell.executor.memory_usage import MemorySample


class MemoryController:
    """The memory controller of the cgroup at `directory`."""

    def __init__(self, directory: str) -> None:
        self._prefix = f"{directory}/memory."

    def set_limit(self, limit_bytes: int) -> bool:
        """Sets a hard limit that swap cannot extend; returns whether the kernel accepted it."""
        if self.is_v2():
            name, optional = "max", {"swap.max": 0, "oom.group": 1}
        else:
            name = "limit_in_bytes"
            # A v1 cgroup inherits a disabled OOM killer, which would hang the job at its limit.
            optional = {"memsw.limit_in_bytes": limit_bytes, "swappiness": 0, "oom_control": 0}
        try:
            write_kernel_file(self._prefix + name, str(limit_bytes))
        except OSError:
            return False
        for name, value in optional.items():
            with suppress(OSError):
                write_kernel_file(self._prefix + name, str(value))
        return True

    def sample(self) -> MemorySample:
        """Returns the memory counters of the cgroup and its nested cgroups."""
        counters, sample = self._counters("stat"), MemorySample()

        def value(key: bytes) -> int:
            return int(counters.get(key, 0))

        sample.includes_exited = bool(counters)
        if b"anon" in counters:
            sample.shared_bytes = value(b"shmem")
            sample.held_bytes = value(b"anon") + sample.shared_bytes
            sample.allocations = value(b"pgfault") - value(b"pgmajfault")
            sample.huge_allocations = value(b"thp_fault_alloc")
        else:
            sample.shared_bytes = value(b"total_shmem")
            sample.held_bytes = value(b"total_rss") + sample.shared_bytes
            sample.huge_bytes = value(b"total_rss_huge")
            # A fault may map an existing page, and a charged page may be page cache.
            faults = value(b"total_pgfault") - value(b"total_pgmajfault")
            sample.allocations = min(faults, value(b"total_pgpgin"))
        return sample

    def was_oom_killed(self) -> bool:
        """Returns whether the OOM killer has killed one of the command's processes."""
        if not self.is_v2():
            return int(self._counters("oom_control").get(b"oom_kill", 0)) > 0
        # `memory.events` also counts kills caused by the limit of a nested cgroup.
        reached_limit = int(self._counters("events.local").get(b"oom", 1)) > 0
        return reached_limit and int(self._counters("events").get(b"oom_kill", 0)) > 0

    def is_v2(self) -> bool:
        """Returns whether the controller is in the cgroup v2 hierarchy."""
        return os.path.exists(self._prefix + "max")

    def _counters(self, name: str) -> dict[bytes, bytes]:
        try:
            words = read_kernel_file(self._prefix + name).split()
        except OSError:
            return {}
        return dict(zip(words[::2], words[1::2], strict=False))
