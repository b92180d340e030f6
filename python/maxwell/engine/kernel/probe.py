"""Checks the kernel scheduler's requirements without making any BPF system call."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from maxwell.energy import HostPaths
from maxwell.engine.kernel.capabilities import may_load_bpf
from maxwell.engine.kernel.libbpf import library_version
from maxwell.errors import NodeError
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

LINUX_VERSION_MIN: Final = (6, 13)
"""Linux 6.13 renamed the sched_ext functions that the program calls."""
LIBBPF_VERSION_MIN: Final = (1, 3)
"""libbpf 1.3 added the name suffixes with which the program declares two forms of a function."""
DETACH_TIMEOUT_S: Final = 5.0
"""How long to wait while Linux unloads another scheduler, such as that of a crashed daemon."""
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
    """Raises MX2200 to MX2207 for the first requirement that `host` fails for `cells` CPUs."""
    deadline = SYSTEM_CLOCK.monotonic_s() + DETACH_TIMEOUT_S
    while host.sched_ext_state == "disabling" and SYSTEM_CLOCK.monotonic_s() < deadline:
        SYSTEM_CLOCK.sleep(0.02)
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
            hint="install libbpf 1.3 or later: the package `libbpf1` on Ubuntu 24.04, on Debian 13 "
            "or in bookworm-backports",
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
    release = _read(host.paths.procfs / "sys/kernel/osrelease") or ""
    version = tuple(map(int, re.findall(r"[0-9]+", release)[:2]))
    is_missing = host.sched_ext_state is None
    if is_missing or (version and version < LINUX_VERSION_MIN):
        kernel = f"Linux {release}" if release else "this kernel"
        yield NodeError(
            f"{kernel} has {'no' if is_missing else 'outdated'} sched_ext support",
            code="MX2200",
            hint="boot Linux 6.13 or later with CONFIG_SCHED_CLASS_EXT=y, such as Debian 13's "
            "backports kernel",
        )
    if isolated := _read(sysfs / "devices/system/cpu/isolated"):
        yield NodeError(
            f"Linux disables sched_ext while CPUs are isolated ({isolated})",
            code="MX2200",
            hint="boot without `isolcpus=`",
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
    if not may_load_bpf(_read(host.paths.procfs / "self/status") or ""):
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


def _read(path: Path) -> str | None:
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return None
