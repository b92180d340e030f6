"""Locations of sysfs and procfs, injectable so that tests can use fake trees."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec


class HostPaths(msgspec.Struct, frozen=True, kw_only=True):
    """Mount points of sysfs and procfs."""

    sysfs: Path = Path("/sys")
    procfs: Path = Path("/proc")

    @property
    def powercap(self) -> Path:
        """The sysfs directory of power capping zones, including RAPL."""
        return self.sysfs / "class" / "powercap"

    def boot_id(self) -> str:
        """Returns the kernel's boot ID, or an empty string if it is unreadable."""
        try:
            return (self.procfs / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        except (OSError, UnicodeDecodeError):
            return ""

    def busy_ns(self) -> int | None:
        """Returns the machine's busy CPU time since boot, or None if it is unreadable.

        The value includes steal time and has a resolution of 10 ms.
        """
        try:
            line = (self.procfs / "stat").read_text(encoding="ascii").partition("\n")[0]
        except (OSError, UnicodeDecodeError):
            return None
        name, *fields = line.split()
        if name != "cpu" or len(fields) < 8 or not all(field.isdigit() for field in fields):
            return None
        # Fields: user, nice, system, idle, iowait, irq, softirq, steal. Skip idle and iowait.
        ticks = sum(int(field) for i, field in enumerate(fields[:8]) if i not in (3, 4))
        return ticks * 1_000_000_000 // os.sysconf("SC_CLK_TCK")
