"""Locations of sysfs and procfs, injectable so that tests can use fake trees."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

_NVIDIA: Final = "0x10de"
_AMD: Final = "0x1002"
_INTEL: Final = "0x8086"
_GPU_CLASSES: Final = ("0x03", "0x12")
"""PCI classes of display controllers and processing accelerators."""


def read_attribute(path: Path) -> str:
    """Returns the value in a sysfs or procfs file, or an empty string if it is unreadable."""
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError, UnicodeDecodeError:
        return ""


class HostPaths(msgspec.Struct, frozen=True, kw_only=True):
    """Mount points of sysfs and procfs."""

    sysfs: Path = Path("/sys")
    procfs: Path = Path("/proc")

    @property
    def powercap(self) -> Path:
        """The sysfs directory of power capping zones, including RAPL."""
        return self.sysfs / "class" / "powercap"

    def socket_ids(self) -> set[int]:
        """Returns the IDs of the sockets that have an online CPU; empty if they are unknown."""
        paths = self.sysfs.glob("devices/system/cpu/cpu[0-9]*/topology/physical_package_id")
        return {int(text) for text in map(read_attribute, paths) if text.isdigit()}

    def has_discrete_gpu(self) -> bool:
        """Returns whether an Intel machine has a GPU or accelerator outside its processor.

        The display adapter of a server's management controller does not count.
        """
        for device in self.sysfs.glob("bus/pci/devices/*"):
            # Intel's integrated devices are on the root bus.
            vendors = (_NVIDIA, _AMD) if ":00:" in device.name else (_NVIDIA, _AMD, _INTEL)
            is_gpu = read_attribute(device / "class").startswith(_GPU_CLASSES)
            if is_gpu and read_attribute(device / "vendor") in vendors:
                return True
        return any(self.procfs.glob("driver/nvidia/gpus/*"))

    def boot_id(self) -> str:
        """Returns the kernel's boot ID, or an empty string if it is unreadable."""
        return read_attribute(self.procfs / "sys/kernel/random/boot_id")

    def busy_ns(self) -> int | None:
        """Returns the machine's busy CPU time since boot, or None if it is unreadable.

        The value includes steal time and has a resolution of 10 ms.
        """
        try:
            line = (self.procfs / "stat").read_text(encoding="ascii").partition("\n")[0]
        except OSError, UnicodeDecodeError:
            return None
        name, *fields = line.split()
        if name != "cpu" or len(fields) < 8 or not all(field.isdigit() for field in fields):
            return None
        # Fields: user, nice, system, idle, iowait, irq, softirq, steal. Skip idle and iowait.
        ticks = sum(int(field) for i, field in enumerate(fields[:8]) if i not in (3, 4))
        return ticks * 1_000_000_000 // os.sysconf("SC_CLK_TCK")
