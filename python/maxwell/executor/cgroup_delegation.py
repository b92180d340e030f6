"""Enables the cgroup v2 `pids` and `memory` controllers for commands.

A cgroup that contains processes cannot enable controllers for its children, so Maxwell first moves
its own processes into a leaf cgroup. It never moves another program's processes, and never changes
the root cgroup or a systemd service that is not delegated.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from maxwell.executor.kernel_files import read_kernel_file, write_kernel_file
from maxwell.executor.process_tree import stat_fields

LEAF: Final = "maxwell-main"
"""The cgroup for Maxwell's own processes, a sibling of the commands' cgroups."""
_CONTROLLERS: Final = frozenset({"memory", "pids"})
_ATTEMPTS: Final = 5
"""A process that is forked during the move stays behind, which requires another attempt."""


def enable_controllers(directory: str) -> bool:
    """Enables the available controllers for child cgroups; returns False if any stays disabled."""
    missing = _CONTROLLERS.intersection(_words(directory, "cgroup.controllers")).difference(
        _words(directory, "cgroup.subtree_control")
    )
    if not missing:
        return True
    if not _may_manage(directory):
        return False
    for _ in range(_ATTEMPTS):
        pids = _words(directory, "cgroup.procs")
        if not all(_is_own_process(int(pid)) for pid in pids):
            return False
        with suppress(OSError):
            os.makedirs(f"{directory}/{LEAF}", exist_ok=True)
            for pid in pids:
                write_kernel_file(f"{directory}/{LEAF}/cgroup.procs", pid)
            request = " ".join(f"+{name}" for name in missing)
            write_kernel_file(f"{directory}/cgroup.subtree_control", request)
            return True
    return False


def is_unlimited_scope(directory: str) -> bool:
    """Returns whether a cgroup is a systemd scope that sets no resource limits.

    Terminal sessions typically run in such a scope.
    """
    limits = (_words(directory, name)[:1] for name in ("memory.max", "memory.high", "cpu.max"))
    return directory.endswith(".scope") and all(limit in ([], ["max"]) for limit in limits)


def _may_manage(directory: str) -> bool:
    name = os.path.basename(directory)
    if name.endswith((".service", ".scope")):
        # Maxwell's own units are delegated, but older systemd versions do not mark them.
        return name.startswith("maxwell") or _is_marked_delegated(directory)
    is_root = not os.path.exists(f"{directory}/cgroup.type")
    is_outer_job = name.startswith("maxwell-")
    return not (is_root or is_outer_job)


def _is_marked_delegated(directory: str) -> bool:
    try:
        return not {"user.delegate", "trusted.delegate"}.isdisjoint(os.listxattr(directory))
    except OSError:
        return False


def _is_own_process(pid: int) -> bool:
    """Returns whether a process is Maxwell (our parent), descends from Maxwell or has exited."""
    while pid > 0:
        if pid == os.getppid() or not (fields := stat_fields(pid)):
            return True
        pid = int(fields[1])
    return False


def _words(directory: str, name: str) -> list[str]:
    try:
        return read_kernel_file(f"{directory}/{name}").decode().split()
    except OSError:
        return []
