"""Checks the kernel scheduler's requirements without making any BPF system call."""

from __future__ import annotations

import os
import re
import time
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from maxwell.energy import HostPaths
from maxwell.engine.kernel.libbpf import library_version
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

LIBBPF_VERSION_MIN: Final = (1, 4)
DETACH_TIMEOUT_S: Final = 5.0
"""How long to wait while Linux unloads another scheduler, such as that of a crashed daemon."""
_CAP_SYS_ADMIN: Final = 1 << 21
_CAP_PERFMON: Final = 1 << 38
_CAP_BPF: Final = 1 << 39
_INITIAL_PID_NAMESPACE: Final = "pid:[4026531836]"
"""Linux gives the initial PID namespace a fixed inode number, `PROC_PID_INIT_INO`."""


class Host(NamedTuple):
    """The properties of a host that decide whether it can run the kernel scheduler."""

    paths: HostPaths
    cpus: int
    libbpf_version: tuple[int, int] | None
    meter: str
    """The value of `MAXWELL_METER`."""

    @classmethod
    def current(cls, paths: HostPaths | None = None) -> Self:
        """Describes this machine and process."""
        return cls(
            paths=paths or HostPaths(),
            cpus=len(os.sched_getaffinity(0)),
            libbpf_version=library_version(),
            meter=os.environ.get("MAXWELL_METER", ""),
        )

    @property
    def sched_ext_state(self) -> str | None:
        """`disabled`, `enabling`, `enabled` or `disabling`; None without sched_ext."""
        return _read(self.paths.sysfs / "kernel/sched_ext/state")


def require_support(host: Host, cells: int) -> None:
    """Checks that `host` can run the kernel scheduler on `cells` CPUs.

    Raises:
        NodeError: MX2200 to MX2207 for the first unmet requirement.
    """
    deadline = time.monotonic() + DETACH_TIMEOUT_S
    while host.sched_ext_state == "disabling" and time.monotonic() < deadline:
        time.sleep(0.02)
    for error in unmet_requirements(host, cells):
        message = f"cannot use the kernel scheduler: {error.message}"
        hint = f"{error.hint}; or use --scheduler freezer"
        raise NodeError(message, code=error.code, hint=hint)


def unmet_requirements(host: Host, cells: int) -> Iterator[NodeError]:
    """Yields an error for each unmet requirement, starting with those of the kernel."""
    yield from _check_kernel(host)
    yield from _check_process(host)
    if (version := host.libbpf_version) is None or version < LIBBPF_VERSION_MIN:
        found = "is not installed" if version is None else f"{version[0]}.{version[1]} is too old"
        yield NodeError(
            f"libbpf {found}",
            code="MX2203",
            hint="install libbpf 1.4 or later: the package `libbpf1` on Debian 13 or in "
            "bookworm-backports",
        )
    if host.sched_ext_state not in (None, "disabled"):
        name = _read(host.paths.sysfs / "kernel/sched_ext/root/ops") or "unknown"
        yield NodeError(
            f"another sched_ext scheduler is attached: {name}",
            code="MX2206",
            hint="stop the program that loaded it, such as scx.service or another Maxwell node",
        )
    if cells > host.cpus:
        yield NodeError(
            f"each cell needs its own CPU, but {cells} cells share {host.cpus}",
            code="MX2207",
            hint=f"use --cells {host.cpus} or fewer",
        )


def _check_kernel(host: Host) -> Iterator[NodeError]:
    sysfs = host.paths.sysfs
    if host.sched_ext_state is None:
        release = _read(host.paths.procfs / "sys/kernel/osrelease")
        yield NodeError(
            f"{f'Linux {release}' if release else 'this kernel'} has no sched_ext support",
            code="MX2200",
            hint="boot Linux 6.12 or later with CONFIG_SCHED_CLASS_EXT=y, such as a Debian "
            "backports kernel",
        )
    if not os.path.exists(sysfs / "kernel/btf/vmlinux"):
        yield NodeError(
            f"the kernel has no BTF type information ({sysfs}/kernel/btf/vmlinux)",
            code="MX2201",
            hint="boot a kernel that was built with CONFIG_DEBUG_INFO_BTF=y",
        )
    if not os.path.exists(sysfs / "fs/cgroup/cgroup.controllers"):
        yield NodeError(
            f"{sysfs}/fs/cgroup is not a pure cgroup v2 hierarchy",
            code="MX2204",
            hint="boot with systemd.unified_cgroup_hierarchy=1",
        )


def _check_process(host: Host) -> Iterator[NodeError]:
    if not _may_load_bpf(host.paths.procfs):
        yield NodeError(
            "loading a scheduler requires root, or CAP_BPF and CAP_PERFMON",
            code="MX2202",
            hint="start the node as root",
        )
    try:
        namespace = os.readlink(host.paths.procfs / "self/ns/pid")
    except OSError:
        namespace = _INITIAL_PID_NAMESPACE  # The kernel has no PID namespaces.
    if namespace != _INITIAL_PID_NAMESPACE:
        yield NodeError(
            "this process is not in the initial PID namespace",
            code="MX2205",
            hint="start the node on the host instead of in a container",
        )
    if host.meter not in ("", "cgroup-v2"):
        yield NodeError(
            f"MAXWELL_METER={host.meter} disables cgroup v2",
            code="MX2204",
            hint="unset MAXWELL_METER",
        )


def _may_load_bpf(procfs: Path) -> bool:
    match = re.search(r"^CapEff:\s*([0-9a-f]+)$", _read(procfs / "self/status") or "", re.MULTILINE)
    held = int(match[1], 16) if match else 0
    return any(held & needed == needed for needed in (_CAP_SYS_ADMIN, _CAP_BPF | _CAP_PERFMON))


def _read(path: Path) -> str | None:
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return None
