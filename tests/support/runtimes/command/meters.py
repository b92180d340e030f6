"""Detects the CPU accounting backends available on this machine."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from maxwell.runtimes.command.cgroups import METERS, Cgroup
from maxwell.runtimes.command.handle import NO_CEILING_NS, SupervisorHandle


def _cgroup_of(meter: str) -> Cgroup | None:
    """Returns the cgroups that a supervisor created for a command, and has removed again."""
    supervisor = SupervisorHandle()
    supervisor.prepare(["true"], meter=meter)
    supervisor.allow(NO_CEILING_NS, 0)
    while not supervisor.closed:
        supervisor.read()
    supervisor.close()
    return supervisor.cgroup


_CGROUPS: Final = {meter: group for meter in METERS[:-1] if (group := _cgroup_of(meter))}
AVAILABLE_METERS: Final = (*_CGROUPS, METERS[-1])
"""Usable values of `MAXWELL_METER`. The process tree backend is always available."""
MEMORY_METERS: Final = tuple(meter for meter, group in _CGROUPS.items() if group.memory)
"""The backends on which the kernel enforces memory limits."""


def cgroups_of(pid: int | str = "self") -> dict[str, Path]:
    """Returns a process's mounted cgroups, keyed by v1 controller name or by "" for cgroup v2."""
    lines = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    paths = {name: path for _, names, path in lines for name in names.split(",")}
    found = {}
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        _, _, _, root, mount, *_, kind, _, options = line.split(" ")
        for name in {"cgroup2": [""], "cgroup": options.split(",")}.get(kind, []):
            if name in paths:
                found.setdefault(name, Path(mount, os.path.relpath(paths[name], root)))
    return found
