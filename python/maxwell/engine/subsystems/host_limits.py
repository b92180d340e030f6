"""Keeps jobs pending while the host is short of descriptors or processes.

Placement asks before it funds a job, so a job normally waits unfunded. Estimates can be wrong and
other programs share the limits, so a driver can also hand back a start that Linux refused. A job
waits only while another job could free the resource. A refused job keeps its funds and its place.

Part of each limit is a reserve that no new job may take. It is for the engine's database, logs and
connections, and for the files and processes that running jobs add later.
"""

from __future__ import annotations

import os
import resource
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.energy.cgroup_limits import task_limits
from maxwell.engine.core.driver import REFUSALS
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.runtimes.command.kernel_files import read_kernel_file
from maxwell.runtimes.command.process_tree import user_thread_count

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell._native import Slot
    from maxwell.engine.cells.handle import Cell
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext

COMMAND_DESCRIPTORS: Final = 4
"""The descriptors that a command or VM needs in the engine."""
STARTUP_NS: Final = 1_000_000_000
"""How long after its start a job is assumed to be still creating its processes."""
RETRY_NS: Final = 1_000_000_000
"""Interval between attempts at a refused start while no job exits."""
LONE_ATTEMPTS_MAX: Final = 3
"""Attempts, one per epoch, with no other job running. An exited job may not be reaped yet."""
DESCRIPTORS_RESERVED: Final = 96
"""Kept in addition to an eighth of the limit. A fleet's output files alone take up to 64."""
TASKS_RESERVED_MAX: Final = 256
"""A quarter of a process limit is kept, up to this many processes and threads."""


class HostLimits(Subsystem):
    """Tracks what jobs hold of the host's limits, and repeats the starts that Linux refused.

    The host's counts lack the jobs that are still starting, so `shortage` adds estimates for them.
    `defer` queues a refused start in `_refused`, and `on_epoch` retries one at a time.
    """

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine
        self._cell_of: dict[int, Cell] = {}
        self._cell_descriptors = Counter[int]()
        self._commands: set[int] = set()
        """The pids of the placed commands and VMs."""
        self._unlaunched: set[int] = set()
        """Those that have not opened their descriptors yet."""
        self._starting: dict[int, ProcessEntry] = {}
        """Those whose processes may not all exist yet."""
        self._starting_tasks = 0  # The Linux processes and threads that they are expected to need.
        self._refused: dict[int, tuple[ProcessEntry, Callable[[], None]]] = {}
        self._lone_attempts = Counter[int]()  # By pid, the retries while no other job was running.
        self._retried: ProcessEntry | None = None
        """The refused job that is being tried again. Those in `_refused` await its outcome."""
        self._retry_at_ns = 0  # An exit or a successful retry resets it, so the next goes at once.

    def shortage(self, entry: ProcessEntry) -> str:
        """Names the limit that a job must wait for; empty if it may start."""
        if not (entry.capabilities.tasks and self._commands):
            return ""
        for refused, _ in self._refused.values():  # While Linux refuses one job, all others wait.
            return refused.waits.shortage
        if self._retried is not None and self._retried.waits.shortage:
            return self._retried.waits.shortage  # Jobs start in order.
        ports = len(entry.config.publish)  # They are bound at placement, with one more socket.
        return host_shortage(
            descriptors=COMMAND_DESCRIPTORS * (1 + len(self._unlaunched)) + ports + bool(ports),
            tasks=entry.capabilities.tasks + self._starting_tasks,
        )

    def cell_shortage(self, entry: ProcessEntry, cell: Cell) -> str:
        """Names the limit that keeps a job off a cell; empty if it fits."""
        held, needed = self._cell_descriptors[cell.number], cell_descriptors(entry)
        # A deterministic run must not depend on the host's limits.
        if not (held and needed) or self._engine.clock.is_virtual:
            return ""
        return descriptor_shortage(held + needed)

    def add(self, entry: ProcessEntry, cell: Cell) -> None:
        self._release_cell(entry)
        self._cell_of[entry.pid] = cell
        self._cell_descriptors[cell.number] += cell_descriptors(entry)
        if entry.capabilities.tasks:
            self._commands.add(entry.pid)
            self._unlaunched.add(entry.pid)
            self._starting[entry.pid] = entry
            self._starting_tasks += entry.capabilities.tasks

    def on_launch(self, entry: ProcessEntry) -> None:
        """Records that a job has opened its descriptors in the engine."""
        self._unlaunched.discard(entry.pid)

    def defer(self, entry: ProcessEntry, code: int | None, retry: Callable[[], None]) -> bool:
        """Schedules `retry` if waiting can cure the error number `code`; returns whether it did."""
        if code not in REFUSALS or self._engine.stopping is not None:
            return False
        if entry is self._retried:
            self._retried = None
        if self._lone_attempts[entry.pid] >= LONE_ATTEMPTS_MAX:
            return False
        entry.waits.shortage = REFUSALS[code]
        self._refused[entry.pid] = entry, retry
        return True

    def is_deferred(self, entry: ProcessEntry) -> bool:
        return entry.pid in self._refused

    def on_epoch(self) -> None:
        """Stops counting the jobs that have finished starting, and repeats one refused start."""
        now_ns = self._engine.clock.elapsed_ns
        for entry in list(self._starting.values()):
            if entry.is_scheduled and now_ns - (entry.launch.launched_ns or 0) >= STARTUP_NS:
                self._end_startup(entry)
        if self._retried is not None and self._retried.is_scheduled:
            self._retried, self._retry_at_ns = None, 0
        if self._refused and self._retried is None:
            self._retry(now_ns)

    def _retry(self, now_ns: int) -> None:
        is_alone = len(self._refused) == len(self._commands)
        if not is_alone and now_ns < self._retry_at_ns:
            return
        entry, retry = self._refused.pop(min(self._refused))
        self._lone_attempts[entry.pid] += is_alone
        self._retried, self._retry_at_ns = entry, now_ns + RETRY_NS
        retry()

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        del slot, ending, t_ns
        self._release_cell(entry)
        self._end_startup(entry)
        self._commands.discard(entry.pid)
        self._unlaunched.discard(entry.pid)
        self._refused.pop(entry.pid, None)
        self._lone_attempts.pop(entry.pid, None)
        self._retry_at_ns = 0
        if entry is self._retried:
            self._retried = None

    def _end_startup(self, entry: ProcessEntry) -> None:
        if self._starting.pop(entry.pid, None) is not None:
            self._starting_tasks -= entry.capabilities.tasks

    def _release_cell(self, entry: ProcessEntry) -> None:
        if (cell := self._cell_of.pop(entry.pid, None)) is not None:
            self._cell_descriptors[cell.number] -= cell_descriptors(entry)


def cell_descriptors(entry: ProcessEntry) -> int:
    """Returns the descriptors that a job's cell opens to start it."""
    config = entry.config
    if entry.capabilities.tasks:
        return 1
    has_input = entry.is_attached or config.stdin is not None or config.stdin_data is not None
    return len(config.dirs) + has_input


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
