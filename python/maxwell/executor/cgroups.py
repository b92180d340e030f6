"""Meters and controls a command's process tree with cgroups.

Each command gets a child of Maxwell's cgroup, on v2 or else v1. If Maxwell cannot manage that
cgroup, it requests a systemd scope (`systemd_scope`). CPU accounting includes exited processes and
any nested cgroups that the command creates.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.executor.cgroup_delegation import LEAF, enable_controllers, is_unlimited_scope
from maxwell.executor.cgroup_memory import MemoryController
from maxwell.executor.kernel_files import read_kernel_file, write_kernel_file
from maxwell.executor.process_tree import is_alive, kill_each
from maxwell.executor.systemd_scope import join_scope

if TYPE_CHECKING:
    from collections.abc import Iterator

METERS: Final = ("cgroup-v2", "cgroup-v1", "process-group")
"""CPU accounting backends in order of preference; `MAXWELL_METER` selects one."""
PREFIX: Final = "maxwell-"
STALE_S: Final = 60.0
"""An empty Maxwell cgroup older than this was leaked by a killed run."""
REMOVE_TIMEOUT_S: Final = 2.0
"""Timeout for removing a cgroup, which is busy until its killed processes exit."""
_US: Final = 1_000
_LEAF_LINK_COUNT: Final = 2


class Hierarchy:
    """This process's cgroup directory in one hierarchy, and its version (1 or 2)."""

    def __init__(self, directory: str, version: int) -> None:
        self.directory = directory
        self.version = version


def own_cgroups(mountinfo: str | None = None, cgroup: str | None = None) -> dict[str, Hierarchy]:
    """Returns this process's cgroups, keyed by v1 controller name or by "" for cgroup v2.

    Tests can pass the contents of `/proc/self/mountinfo` and `/proc/self/cgroup`.
    """
    try:
        mounts = mountinfo or os.fsdecode(read_kernel_file("/proc/self/mountinfo"))
        cgroups = cgroup or os.fsdecode(read_kernel_file("/proc/self/cgroup"))
    except OSError:
        return {}
    paths = {
        name: line.split(":", 2)[2]
        for line in cgroups.splitlines()
        for name in line.split(":", 2)[1].split(",")
    }
    found: dict[str, Hierarchy] = {}
    for line in mounts.splitlines():
        head, _, tail = line.partition(" - ")
        fields, kind = head.split(), tail.split(" ")[0]
        if kind not in {"cgroup", "cgroup2"}:
            continue
        root, mount = (_unescape(field) for field in fields[3:5])
        names = [""] if kind == "cgroup2" else tail.split(" ")[-1].split(",")
        for name in names:
            path = paths.get(name)
            # A container's cgroup may be the mount root, or lie outside the mounted subtree.
            if path is None or ".." in path.split("/") or not _is_below(path, root):
                continue
            relative = path.removeprefix(root.rstrip("/")).strip("/")
            version = 2 if kind == "cgroup2" else 1
            found.setdefault(name, Hierarchy(os.path.join(mount, relative), version))
    return found


def _is_below(path: str, root: str) -> bool:
    return f"{path.rstrip('/')}/".startswith(f"{root.rstrip('/')}/")


def _unescape(text: str) -> str:
    for code, character in (("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")):
        text = text.replace(code, character)
    return text


class Cgroup:
    """The cgroups of one command.

    Args:
        version: 1 or 2.
        accounting: the CPU accounting cgroup.
        freezer: the freezer cgroup, if any.
        limits: the cgroup that limits the process count, if any.
        memory: the cgroup with the memory controller, if any.
    """

    def __init__(
        self,
        version: int,
        accounting: str,
        freezer: str | None,
        limits: str | None,
        memory: str | None,
    ) -> None:
        self._version = version
        self._accounting = accounting
        self._freezer = freezer
        self._limits = limits
        self._memory = memory
        self.memory: Final = None if memory is None else MemoryController(memory)
        self.label: Final = f"control group v{version}"
        self.limits_processes: Final = limits is not None
        # A command joins the accounting cgroup last, which minimises the billed setup time.
        self._directories = [*dict.fromkeys(filter(None, (limits, memory, freezer, accounting)))]

    def limit_processes(self, count: int) -> None:
        """Limits the number of processes and threads, if the pids controller is available."""
        if self._limits is not None:
            with suppress(OSError):
                write_kernel_file(f"{self._limits}/pids.max", str(count))

    def enter(self) -> None:
        """Moves this process into the cgroups.

        Raises:
            OSError: the kernel rejects the move.
        """
        for directory in self._directories:
            write_kernel_file(f"{directory}/cgroup.procs", "0")

    @property
    def address(self) -> tuple[int, str, str | None, str | None, str | None]:
        """The constructor arguments that recreate this object in another process."""
        return self._version, self._accounting, self._freezer, self._limits, self._memory

    def pids(self) -> list[int]:
        """Returns the PIDs in this cgroup and its nested cgroups."""
        pids: list[int] = []
        for directory in _walk(self._accounting):
            with suppress(OSError):
                pids += map(int, read_kernel_file(f"{directory}/cgroup.procs").split())
        return pids

    def cpu_ns(self) -> int:
        """Returns the cgroup's total CPU time, including exited processes.

        Raises:
            OSError: the cgroup has been removed.
        """
        if self._version == 1:
            return int(read_kernel_file(f"{self._accounting}/cpuacct.usage"))
        text = read_kernel_file(f"{self._accounting}/cpu.stat")
        return int(text.partition(b"usage_usec ")[2].split()[0]) * _US

    def add_reaped(self, cpu_ns: int) -> None:
        """Does nothing, because the cgroup already counts reaped children."""

    def freeze(self, frozen: bool) -> None:
        """Freezes or thaws the cgroup, if a freezer is available."""
        if self._freezer is None:
            return
        if self._version == 2:
            write_kernel_file(f"{self._freezer}/cgroup.freeze", str(int(frozen)))
        else:
            write_kernel_file(f"{self._freezer}/freezer.state", "FROZEN" if frozen else "THAWED")

    def kill(self) -> tuple[int, int]:
        """Kills all members; returns the counts of killed and permission-denied processes."""
        try:
            write_kernel_file(f"{self._accounting}/cgroup.kill", "1")
        except OSError:
            pass  # `cgroup.kill` needs cgroup v2 and Linux 5.14.
        else:
            return sum(map(is_alive, self.pids())), 0
        with suppress(OSError):
            self.freeze(True)  # Prevent forks during the kill.
        killed = kill_each(self.pids())
        with suppress(OSError):
            self.freeze(False)
        return killed

    def remove(self) -> None:
        """Removes the empty cgroups, including nested ones."""
        deadline = time.monotonic() + REMOVE_TIMEOUT_S
        for top in self._directories:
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
        for entry in os.scandir(directory):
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


def create_cgroup(processes_max: int, meter: str = "") -> Cgroup | None:
    """Creates cgroups for a command; returns None if they are unavailable.

    Args:
        processes_max: the process limit, applied if the pids controller is available.
        meter: one of `METERS`, or empty for the first available.
    """
    group = CgroupFactory(meter).create()
    if group is not None:
        group.limit_processes(processes_max)
    return group


class CgroupFactory:
    """Finds the parent cgroups once, and creates each command's cgroups in them.

    Args:
        meter: one of `METERS`, or empty for the first available.
    """

    def __init__(self, meter: str) -> None:
        parents = {} if meter == METERS[2] else own_cgroups()
        if meter != METERS[1] and "" in parents:
            parents = _delegated_parents(parents)
        if meter == METERS[1]:
            parents.pop("", None)
        elif meter == METERS[0]:
            parents.pop("cpuacct", None)
        for controller in parents.keys() & {"", "cpuacct", "freezer", "memory", "pids"}:
            _remove_stale(parents[controller].directory)
        self._parents = parents

    def create(self) -> Cgroup | None:
        """Creates cgroups without limits; returns None if they are unavailable."""
        parents = self._parents
        name = f"{PREFIX}{os.getpid()}-{time.monotonic_ns()}"
        accounting, version = _create_child(parents.get(""), name), 2
        freezer = accounting
        if accounting is None:
            accounting, version = _create_child(parents.get("cpuacct"), name), 1
            if accounting is None:
                return None
            freezer = _create_child(parents.get("freezer"), name)
        limits, memory = (
            accounting
            if version == 2 and os.access(f"{accounting}/{controller}.max", os.F_OK)
            else _create_child(parents.get(controller), name)
            for controller in ("pids", "memory")
        )
        return Cgroup(version, accounting, freezer, limits, memory)


def _delegated_parents(parents: dict[str, Hierarchy]) -> dict[str, Hierarchy]:
    """Enables the v2 controllers, in a new systemd scope if necessary; returns the new parents."""
    directory = parents[""].directory.removesuffix(f"/{LEAF}")
    if os.access(directory, os.W_OK):
        needs_scope = not enable_controllers(directory) and is_unlimited_scope(directory)
    else:
        needs_scope = os.geteuid() != 0
    if needs_scope and join_scope():
        parents = own_cgroups()
        directory = parents[""].directory
        enable_controllers(directory)
    return parents | {"": Hierarchy(directory, 2)}


def _create_child(hierarchy: Hierarchy | None, name: str) -> str | None:
    """Creates one cgroup; returns None if that is not permitted."""
    if hierarchy is None:
        return None
    directory = f"{hierarchy.directory}/{name}"
    try:
        os.mkdir(directory)
    except FileExistsError:
        pass  # Several v1 controllers can share a hierarchy.
    except OSError:
        return None
    return directory


def _remove_stale(parent: str) -> None:
    """Removes empty cgroups left behind when Maxwell and a supervisor were both killed."""
    with suppress(OSError):
        for entry in os.scandir(parent):
            if entry.name.startswith(PREFIX) and entry.name[len(PREFIX) :][:1].isdigit():
                with suppress(OSError):
                    if time.time() - entry.stat().st_mtime > STALE_S:
                        os.rmdir(entry.path)
