"""Limits and measures a command's memory with the cgroup v1 or v2 memory controller."""

from __future__ import annotations

import os
from contextlib import suppress

from maxwell.executor.kernel_files import read_kernel_file, write_kernel_file


class MemoryController:
    """The memory controller of the cgroup at `directory`."""

    def __init__(self, directory: str) -> None:
        self._prefix = f"{directory}/memory."

    def set_limit(self, limit_bytes: int) -> bool:
        """Sets a hard limit that swap cannot extend; returns whether the kernel accepted it."""
        if self._is_v2():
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

    def used_bytes(self) -> int:
        """Returns the bytes of anonymous, memfd and tmpfs memory, excluding reclaimable cache."""
        counters = self._counters("stat")
        keys = (b"anon", b"shmem") if b"anon" in counters else (b"total_rss", b"total_shmem")
        return sum(int(counters.get(key, 0)) for key in keys)

    def was_oom_killed(self) -> bool:
        """Returns whether the OOM killer has killed one of the command's processes."""
        if not self._is_v2():
            return int(self._counters("oom_control").get(b"oom_kill", 0)) > 0
        # `memory.events` also counts kills caused by the limit of a nested cgroup.
        reached_limit = int(self._counters("events.local").get(b"oom", 1)) > 0
        return reached_limit and int(self._counters("events").get(b"oom_kill", 0)) > 0

    def _is_v2(self) -> bool:
        return os.path.exists(self._prefix + "max")

    def _counters(self, name: str) -> dict[bytes, bytes]:
        try:
            words = read_kernel_file(self._prefix + name).split()
        except OSError:
            return {}
        return dict(zip(words[::2], words[1::2], strict=False))
