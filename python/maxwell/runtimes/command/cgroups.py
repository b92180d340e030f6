"""Reads, kills and removes a command's cgroups when its supervisor cannot.

The supervisor creates and normally removes them; see `crates/supervisor/src/cgroup.rs`.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.runtimes.command.kernel_files import read_kernel_file, write_kernel_file
from maxwell.runtimes.command.process_tree import is_alive

if TYPE_CHECKING:
    from collections.abc import Iterator

METERS: Final = ("cgroup-v2", "cgroup-v1", "process-group")
"""CPU accounting backends in order of preference; `MAXWELL_METER` selects one."""
PREFIX: Final = "maxwell-"
KILL_TIMEOUT_S: Final = 10.0
"""How long to wait for killed commands to exit."""
REMOVE_TIMEOUT_S: Final = 2.0
"""Timeout for removing a cgroup, which is busy until its killed processes exit."""
_US: Final = 1_000
_LEAF_LINK_COUNT: Final = 2


class Cgroup(NamedTuple):
    """The directories of one command's cgroups, by controller. `version` is 1 or 2."""

    version: int
    accounting: str
    """Counts the CPU time."""
    freezer: str | None
    limits: str | None
    """Limits the process count."""
    memory: str | None

    @classmethod
    def from_address(cls, version: int, accounting: bytes, *others: bytes | None) -> Cgroup:
        freezer, limits, memory = (None if path is None else os.fsdecode(path) for path in others)
        return cls(version, os.fsdecode(accounting), freezer, limits, memory)

    def pids(self) -> list[int]:
        """Returns the PIDs in this cgroup and its nested cgroups."""
        pids: list[int] = []
        for directory in _walk(self.accounting):
            with suppress(OSError):
                pids += map(int, read_kernel_file(f"{directory}/cgroup.procs").split())
        return pids

    def cpu_ns(self) -> int:
        """Returns the cgroup's total CPU time, including exited processes.

        Raises:
            OSError: the cgroup has been removed.
        """
        if self.version == 1:
            return int(read_kernel_file(f"{self.accounting}/cpuacct.usage"))
        text = read_kernel_file(f"{self.accounting}/cpu.stat")
        return int(text.partition(b"usage_usec ")[2].split()[0]) * _US

    def freeze(self, frozen: bool) -> None:
        """Freezes or thaws the cgroup, if a freezer is available."""
        if self.freezer is None:
            return
        if self.version == 2:
            write_kernel_file(f"{self.freezer}/cgroup.freeze", str(int(frozen)))
        else:
            write_kernel_file(f"{self.freezer}/freezer.state", "FROZEN" if frozen else "THAWED")

    def kill(self) -> int:
        """Sends SIGKILL to all members; returns the number that may not have exited yet."""
        with suppress(OSError):  # `cgroup.kill` needs cgroup v2 and Linux 5.14.
            write_kernel_file(f"{self.accounting}/cgroup.kill", "1")
            return sum(map(is_alive, self.pids()))
        with suppress(OSError):
            self.freeze(True)  # Prevent forks during the kill.
        killed = 0
        for pid in filter(is_alive, self.pids()):
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
                killed += 1
        with suppress(OSError):
            self.freeze(False)
        return killed

    def kill_and_wait(self, deadline: float) -> None:
        """Kills all members, and waits for them until `time.monotonic` reaches `deadline`."""
        while self.kill() and time.monotonic() < deadline:
            time.sleep(0.005)

    def remove(self) -> None:
        """Removes the empty cgroups, including nested ones."""
        deadline = time.monotonic() + REMOVE_TIMEOUT_S
        for top in {*filter(None, (self.limits, self.memory, self.freezer, self.accounting))}:
            if _try_remove(top):
                continue
            for directory in reversed(list(_walk(top))):
                while not _try_remove(directory) and time.monotonic() < deadline:
                    time.sleep(0.002)  # A later run removes any that remain.


def _walk(directory: str) -> Iterator[str]:
    """Yields the paths of a cgroup and its nested cgroups, parents first."""
    yield directory
    with suppress(OSError):
        # A directory without subdirectories has exactly two links.
        if os.stat(directory).st_nlink == _LEAF_LINK_COUNT:
            return
        for entry in list(os.scandir(directory)):
            if entry.is_dir(follow_symlinks=False):
                yield from _walk(entry.path)


def _try_remove(directory: str) -> bool:
    try:
        os.rmdir(directory)
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return True
