"""CPU quotas using cgroup v2 (`cpu.max`) or v1 (`cpu.cfs_quota_us`).

Most users cannot create cgroups. `probe` tries, and on failure returns None and leaves nothing
behind.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

ROOT: Final = Path("/sys/fs/cgroup")
PREFIX: Final = "maxwell-lab-"
REMOVE_S_MAX: Final = 2.0
"""Time to wait for killed processes to exit so that their cgroups can be removed."""


class CpuGroups:
    """A parent cgroup at `directory` with one CPU-limited child cgroup per process."""

    def __init__(self, directory: Path, *, version: int) -> None:
        self._directory = directory
        self._version = version
        self._groups: list[Path] = []

    @property
    def description(self) -> str:
        """Display name of the kernel interface that enforces the quotas."""
        return "cgroup cpu.max" if self._version == 2 else "cgroup v1 cpu.cfs_quota_us"

    @classmethod
    def probe(cls, name: str, *, root: Path = ROOT) -> Self | None:
        """Creates the parent cgroup `name`, or returns None if that is not permitted."""
        for parent, version in ((root, 2), (root / "unified", 2), (root / "cpu", 1)):
            with suppress(OSError):
                remove_stale(parent)
                made = cls._make(parent, name, version)
                if made is not None:
                    return made
        return None

    @classmethod
    def _make(cls, parent: Path, name: str, version: int) -> Self | None:
        """Tries to create a cgroup with a writable CPU quota in one hierarchy."""
        limit = "cpu.max" if version == 2 else "cpu.cfs_quota_us"
        marker = "cgroup.controllers" if version == 2 else limit
        if version == 2 and not (parent / marker).is_file():
            return None
        if version == 1 and not (parent / "tasks").is_file():
            return None
        directory = parent / name
        directory.mkdir()
        try:
            if version == 2:
                (directory / "cgroup.subtree_control").write_text("+cpu", encoding="ascii")
            trial = directory / "trial"
            trial.mkdir()
            works = os.access(trial / limit, os.W_OK)
            trial.rmdir()
        except OSError:
            works = False
        if not works:
            directory.rmdir()
            return None
        return cls(directory, version=version)

    def set_quota(self, pid: int, quota_us: int, period_us: int) -> None:
        """Limits a process to `quota_us` of CPU time per `period_us`.

        Raises:
            OSError: the cgroup could not be created or configured.
        """
        group = self._directory / str(pid)
        group.mkdir()
        self._groups.append(group)
        if self._version == 2:
            (group / "cpu.max").write_text(f"{quota_us} {period_us}", encoding="ascii")
        else:
            (group / "cpu.cfs_period_us").write_text(str(period_us), encoding="ascii")
            (group / "cpu.cfs_quota_us").write_text(str(quota_us), encoding="ascii")
        (group / "cgroup.procs").write_text(str(pid), encoding="ascii")

    def close(self) -> None:
        """Removes all cgroups. Their processes must already have been killed."""
        deadline = time.monotonic() + REMOVE_S_MAX
        for group in [*self._groups, self._directory]:
            while group.exists():
                try:
                    group.rmdir()
                except OSError:
                    if time.monotonic() > deadline:
                        break  # A later run calls `remove_stale`.
                    time.sleep(0.005)


def remove_stale(parent: Path) -> None:
    """Removes cgroups left behind by experiments that were killed."""
    for directory in parent.glob(f"{PREFIX}*"):
        pid = directory.name.removeprefix(PREFIX)
        if not pid.isdigit() or Path(f"/proc/{pid}").exists():
            continue
        with suppress(OSError):
            for group in directory.iterdir():
                if group.is_dir():
                    group.rmdir()
            directory.rmdir()
