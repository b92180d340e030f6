"""Gives a sandbox its assigned NVIDIA cards, and the kernel files that CUDA needs."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.runtimes.command.confine.mounts import MountPlan

_SHARED_DEVICES: Final = ("nvidiactl", "nvidia-uvm", "nvidia-uvm-tools")
_SYS_EXPOSED: Final = ("bus/pci", "class/pci_bus", "devices/system/memory", "devices/system/node")
_SYS_UNSCANNED: Final = frozenset({"memory", "mq", "msi_irqs", "power", "queues"})
"""Directories with very many files and no private ones."""
_SYS_PRIVATE: Final = "sections"
"""A module's kernel addresses."""
_PROC_HIDDEN: Final = ("fs/nfsd", "sys/fs/binfmt_misc")
"""The host mounts these on demand, and such a mount would appear writable in the sandbox."""


def device_paths(minors: Sequence[int]) -> list[Path]:
    """Returns the device files that CUDA opens to use the cards with these minor numbers."""
    return [Path("/dev", name) for name in (*_SHARED_DEVICES, *(f"nvidia{n}" for n in minors))]


def expose_gpus(mounts: MountPlan, minors: Sequence[int]) -> None:
    if not minors:
        return
    for path in device_paths(minors):
        mounts.mount_device(path)
    for directory in _sys_directories():
        mounts.expose(directory)
        for path in _private_paths(str(directory)) if os.getuid() == 0 else ():
            mounts.conceal(path)
    # From driver 570, CUDA names its threads through /proc/self/task. Everything in /proc that is
    # not a process stays read-only, because root needs no capability to write /proc/sys.
    mounts.keep_writable(Path("/proc"))
    for path in Path("/proc").iterdir():
        if not (path.name.isdecimal() or path.is_symlink()):
            # The host's copy of `locks` would list the host's processes.
            mounts.mount(Path(os.devnull) if path.name == "locks" else path, path)
    for name in _PROC_HIDDEN:
        if (path := Path("/proc", name)).exists():
            mounts.conceal(path)


def _sys_directories() -> set[Path]:
    """Returns the driver's modules and the PCI and NUMA topology."""
    found = {Path("/sys", name) for name in _SYS_EXPOSED} | {*Path("/sys/module").glob("nvidia*")}
    bridges = {link.resolve().parent for link in Path("/sys/bus/pci/devices").glob("*")}
    return found | {path for path in bridges if bridges.isdisjoint(path.parents)}


def _private_paths(directory: str) -> Iterator[Path]:
    """Yields the paths that only root can read, such as `resource0`, a PCI device's memory."""
    if (name := os.path.basename(directory)) == _SYS_PRIVATE:
        yield Path(directory)
    elif name not in _SYS_UNSCANNED:
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    yield from _private_paths(entry.path)
                elif not entry.is_symlink():
                    mode = entry.stat().st_mode
                    if mode & stat.S_IRUSR and not mode & stat.S_IROTH:
                        yield Path(entry.path)
