"""Tracks a command's process tree through `/proc` when cgroups are unavailable.

The supervisor is a child subreaper, so orphans stay in its tree. An exited process's CPU time
passes to the parent that reaps it, and eventually to the supervisor. If a parent ignores SIGCHLD,
its children are counted only up to their last sample.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.executor.kernel_files import read_kernel_file

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

TICK_NS: Final = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
_CPUCLOCK_SCHED: Final = 2
_SIGCHLD_MASK: Final = 1 << (signal.SIGCHLD - 1)
_LINKS_OF_ONE_THREAD: Final = 3


class ProcessTree:
    """Meters, pauses and kills this process's descendants, with the interface of `Cgroup`.

    Args:
        excluded: children whose subtrees `kill` leaves running.
    """

    label: Final = "process group"
    limits_processes: Final = False
    memory: Final = None

    def __init__(self, excluded: Collection[int] = ()) -> None:
        self._excluded = excluded
        self._reaped_ns = 0
        self._lost_ns = 0
        self._counted_ns = 0
        self._auto_reaped: dict[int, int] = {}
        self._stopped: set[int] = set()
        self._scanned_pids: list[int] | None = None

    def enter(self) -> None:
        """Does nothing, because descendants join the tree automatically."""

    def add_reaped(self, cpu_ns: int) -> None:
        """Adds the CPU time of a reaped child, including its children."""
        self._reaped_ns += cpu_ns

    def pids(self) -> list[int]:
        """Returns all descendant PIDs, parents first.

        The first call after `cpu_ns` reuses that method's scan of `/proc`.
        """
        seen, self._scanned_pids = self._scanned_pids, None
        return list(descendants()) if seen is None else seen

    def cpu_ns(self) -> int:
        """Returns the tree's total CPU time, including exited processes.

        Parents are read before their children. A child that exits during the scan can therefore be
        missing from this sample, but is never counted twice.
        """
        live_ns = 0
        auto_reaped: dict[int, int] = {}
        handles_sigchld = {os.getpid(): True}
        pids: list[int] = []
        for pid in descendants():
            pids.append(pid)
            fields = stat_fields(pid)
            if not fields:
                continue
            children_ns = (int(fields[13]) + int(fields[14])) * TICK_NS
            used_ns = own_cpu_ns(pid, fields) + children_ns
            live_ns += used_ns
            parent = int(fields[1])
            if parent not in handles_sigchld:
                handles_sigchld[parent] = _receives_sigchld(parent)
            if not handles_sigchld[parent]:
                auto_reaped[pid] = used_ns
        alive = set(pids)
        self._lost_ns += sum(ns for pid, ns in self._auto_reaped.items() if pid not in alive)
        self._auto_reaped = auto_reaped
        self._counted_ns = max(self._counted_ns, self._reaped_ns + self._lost_ns + live_ns)
        self._scanned_pids = pids
        return self._counted_ns

    def freeze(self, frozen: bool) -> None:
        """Stops all descendants, or resumes those that this method stopped."""
        if not frozen:
            for pid in self._stopped:
                with suppress(OSError):
                    os.kill(pid, signal.SIGCONT)
            self._stopped = set()
            return
        known: set[int] = set()
        while new := self._stop_new(known):
            known |= new

    def _stop_new(self, known: set[int]) -> set[int]:
        new: set[int] = set()
        for pid in descendants():
            if pid in known:
                continue
            new.add(pid)
            if stat_fields(pid)[:1] != [b"T"]:  # Already stopped processes must stay stopped.
                with suppress(OSError):
                    os.kill(pid, signal.SIGSTOP)
                    self._stopped.add(pid)
        return new

    def kill(self) -> tuple[int, int]:
        """Kills descendants; returns the counts of killed and permission-denied processes."""
        return kill_each(descendants(self._excluded))

    def remove(self) -> None:
        """Does nothing, because there is no cgroup to remove."""


def descendants(excluded: Collection[int] = ()) -> Iterator[int]:
    """Yields the descendants of this process, parents first, except the `excluded` subtrees.

    Children are listed after their parent is yielded, so a caller that stops or kills each process
    cannot miss a fork.
    """
    children = _children if HAS_CHILDREN else _scan_children()
    seen = set(excluded)
    queue = [os.getpid()]
    for parent in queue:
        if parent != queue[0]:
            yield parent
        for pid in children(parent):
            if pid not in seen:
                seen.add(pid)
                queue.append(pid)


def kill_each(pids: Iterable[int]) -> tuple[int, int]:
    """Sends SIGKILL; returns the counts of killed and permission-denied processes."""
    killed = denied = 0
    for pid in pids:
        if is_alive(pid):
            try:
                os.kill(pid, signal.SIGKILL)
                killed += 1
            except PermissionError:
                denied += 1
            except ProcessLookupError:
                pass
    return killed, denied


def _children(pid: int) -> list[int]:
    """Returns the children of all threads of a process."""
    children: list[int] = []
    with suppress(OSError):
        threads: list[str] | list[int] = [pid]
        if os.stat(f"/proc/{pid}/task").st_nlink != _LINKS_OF_ONE_THREAD:
            threads = os.listdir(f"/proc/{pid}/task")
        for thread in threads:
            with suppress(OSError):
                children += map(
                    int, read_kernel_file(f"/proc/{pid}/task/{thread}/children").split()
                )
    return children


HAS_CHILDREN: Final = os.path.exists(f"/proc/self/task/{os.getpid()}/children")
"""Whether the kernel provides `/proc/PID/task/TID/children`."""


def _scan_children() -> Callable[[int], list[int]]:
    """Returns a replacement for `_children`, built from one scan of `/proc`."""
    children: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            fields = stat_fields(int(name))
            if fields:
                children.setdefault(int(fields[1]), []).append(int(name))
    return lambda pid: list(children.get(pid, ()))


def stat_fields(pid: int) -> list[bytes]:
    """Returns the fields of `/proc/PID/stat` after the name, which may contain spaces."""
    try:
        text = read_kernel_file(f"/proc/{pid}/stat")
    except OSError:
        return []
    return text[text.rfind(b")") + 1 :].split()


def parent_pid(pid: int) -> int | None:
    """Returns a process's parent: 0 if it has none in this PID namespace, None if it has exited."""
    if not pid:
        return 0  # The kernel reports 0 for a process outside this PID namespace.
    fields = stat_fields(pid)
    return int(fields[1]) if fields else None


def is_alive(pid: int) -> bool:
    """Returns whether a process exists and is not a zombie."""
    return stat_fields(pid)[:1] not in ([], [b"Z"], [b"X"])


def own_cpu_ns(pid: int, fields: list[bytes]) -> int:
    """Returns a process's CPU time, excluding children. `fields` is from `stat_fields`."""
    try:
        return time.clock_gettime_ns((~pid << 3) | _CPUCLOCK_SCHED)
    except OSError:
        return (int(fields[11]) + int(fields[12])) * TICK_NS if fields else 0


def _receives_sigchld(pid: int) -> bool:
    """Returns False if a process ignores SIGCHLD."""
    try:
        ignored = int(
            read_kernel_file(f"/proc/{pid}/status").partition(b"SigIgn:")[2].split()[0], 16
        )
    except (OSError, IndexError, ValueError):
        return True
    return not ignored & _SIGCHLD_MASK


def user_thread_count() -> int:
    """Returns the number of threads that this user is running."""
    user, count = os.getuid(), 0
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            tasks = os.stat(f"/proc/{name}/task")
            count += tasks.st_nlink - 2 if tasks.st_uid == user else 0
    return count
