"""The daemon's access to its machine: time, storage and other processes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from math import ceil
from typing import TYPE_CHECKING

from maxwell.energy.cgroup_limits import (
    available_memory_bytes,
    bytes_until_group_kill,
    group_limits,
    physical_memory_bytes,
)
from maxwell.engine.job_runtime import JobRuntime
from maxwell.node.api_process_supervisor import ApiProcess
from maxwell.node.orphans import kill_orphans
from maxwell.node.storage.database import Store
from maxwell.node.storage.disk_reserve import DiskReserve
from maxwell.node.storage.shared_memory_counters import MeterFiles
from maxwell.records.api.state_dir import RESERVE_FILE
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Mapping
    from concurrent.futures import Executor
    from pathlib import Path

    from maxwell.node.http.listeners import Listeners
    from maxwell.records.api.state_dir import StateDirectory
    from maxwell.util.clock import Clock


class DaemonHost:
    """This machine. A subclass can put the same daemon on another kind, such as a simulated one.

    Attributes:
        clock: the source of all of the daemon's time.
        jobs: runs the engine's jobs.
    """

    clock: Clock = SYSTEM_CLOCK
    jobs: JobRuntime = JobRuntime()

    def memory_bytes(self) -> int:
        return physical_memory_bytes()

    def available_memory_bytes(self) -> int:
        """Returns the memory that new jobs can use now."""
        return available_memory_bytes()

    def bytes_until_group_kill(self) -> int | None:
        """Returns the free memory if its lack would have the whole node killed, or else None."""
        return bytes_until_group_kill()

    def usable_cores(self, cells: int) -> int:
        """Returns how many of a node's cores its container's CPU quota lets it keep busy."""
        return min(cells, ceil(group_limits().cores or cells))

    def reclaim(self, state: Path) -> MeterFiles:
        """Kills the processes that the previous daemon left, and returns their usage counters.

        Raises:
            NodeError: MX2003 if a process does not exit.
        """
        meters = MeterFiles(state)
        meters.kill_commands()  # A process that is frozen with cgroup v1 survives a plain SIGKILL.
        kill_orphans(state)
        return meters

    def disk_reserve(self, state: Path) -> DiskReserve:
        """Returns the space that is kept free for the state directory."""
        return DiskReserve(state / RESERVE_FILE)

    def open_database(self, path: Path) -> Store:
        """Opens or creates the state database; see `Store`."""
        return Store(path, clock=self.clock)

    def start_api(
        self,
        state: StateDirectory,
        listeners: Listeners | int | None,
        cluster: Mapping[str, object] | None,
    ) -> ApiProcess:
        """Starts the process that serves clients; see `ApiProcess`."""
        return ApiProcess(state, listeners, cluster, self.clock)

    def compile_threads(self) -> Executor:
        """Returns the executor on which submitted modules are compiled."""
        pool = ThreadPoolExecutor(max_workers=2, thread_name_prefix="admission")
        pool.submit(int)  # Starts the first thread, before jobs can use up the process limit.
        return pool
