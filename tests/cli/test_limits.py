"""Tests cgroup limit detection with kernel, systemd and container layouts."""

from __future__ import annotations

import os
from fractions import Fraction
from typing import TYPE_CHECKING

import pytest

from maxwell.cli.doctor_checks import check_cgroup
from maxwell.energy import HostPaths
from maxwell.energy.cgroup_limits import (
    GroupLimits,
    available_memory_bytes,
    bytes_until_group_kill,
    group_limits,
)
from maxwell.engine.inference.memory_estimates import MEMORY_BYTES_MAX, memory_bytes_max

if TYPE_CHECKING:
    from pathlib import Path

MIB = 1 << 20
UNLIMITED = "9223372036854771712"
SCOPE = "user.slice/user-1000.slice/run-7.scope"

CASES: dict[str, tuple[str, dict[str, str], int | None, Fraction | None]] = {
    "version 2, in a scope": (
        f"0::/{SCOPE}\n",
        {f"{SCOPE}/memory.max": f"{512 * MIB}", f"{SCOPE}/cpu.max": "150000 100000"},
        512 * MIB,
        Fraction(3, 2),
    ),
    "version 2, of a slice above": (
        f"0::/{SCOPE}\n",
        {
            f"{SCOPE}/memory.max": "max",
            f"{SCOPE}/cpu.max": "max 100000",
            "user.slice/memory.max": f"{700 * MIB}",
            "user.slice/cpu.max": "50000 100000",
        },
        700 * MIB,
        Fraction(1, 2),
    ),
    "version 2, where it begins to throttle": (
        "0::/a\n",
        {"a/memory.max": f"{800 * MIB}", "a/memory.high": f"{600 * MIB}"},
        600 * MIB,
        None,
    ),
    "version 2, a container that sees its own root": (
        "0::/\n",
        {"memory.max": f"{300 * MIB}", "cpu.max": "200000 100000"},
        300 * MIB,
        Fraction(2),
    ),
    "version 2, outside of what is mounted": (
        "0::/../../other\n",
        {"memory.max": "max"},
        None,
        None,
    ),
    "version 1": (
        "4:memory:/job/7\n2:cpu,cpuacct:/job/7\n1:name=systemd:/x\n0::/\n",
        {
            "memory/job/7/memory.limit_in_bytes": f"{512 * MIB}",
            "memory/memory.limit_in_bytes": UNLIMITED,
            "cpu,cpuacct/job/7/cpu.cfs_quota_us": "25000",
            "cpu,cpuacct/job/7/cpu.cfs_period_us": "100000",
        },
        512 * MIB,
        Fraction(1, 4),
    ),
    "version 1, a container that is named from its host's root": (
        "4:memory:/docker/0123abcd\n2:cpu:/docker/0123abcd\n",
        {
            "memory/memory.limit_in_bytes": f"{256 * MIB}",
            "cpu/cpu.cfs_quota_us": "-1",
            "cpu/cpu.cfs_period_us": "100000",
        },
        256 * MIB,
        None,
    ),
    "version 1 without limits": (
        "4:memory:/\n2:cpu:/\n",
        {"memory/memory.limit_in_bytes": UNLIMITED, "cpu/cpu.cfs_quota_us": "-1"},
        None,
        None,
    ),
    "no control groups": ("", {}, None, None),
}


def fake_host(tmp_path: Path, groups: str, files: dict[str, str]) -> HostPaths:
    host = HostPaths(sysfs=tmp_path / "sys", procfs=tmp_path / "proc")
    (host.procfs / "self").mkdir(parents=True)
    (host.procfs / "self/cgroup").write_text(groups)
    for name, text in files.items():
        path = host.sysfs / "fs/cgroup" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    return host


V2_USAGE = {
    "a/memory.max": f"{500 * MIB}",
    "a/memory.current": f"{490 * MIB}",
    "a/memory.stat": f"active_file {90 * MIB}\ninactive_file {200 * MIB}",
}
V1_USAGE = {
    "memory/memory.limit_in_bytes": f"{500 * MIB}",
    "memory/memory.stat": f"total_cache {340 * MIB}\ntotal_rss {150 * MIB}\ntotal_shmem {50 * MIB}",
}


@pytest.mark.parametrize("machine_mib", [100, 4_000])
@pytest.mark.parametrize(("groups", "files"), [("0::/a/b", V2_USAGE), ("4:memory:/c", V1_USAGE)])
def test_available_memory_of_a_container_includes_its_caches(
    tmp_path: Path, groups: str, files: dict[str, str], machine_mib: int
) -> None:
    host = fake_host(tmp_path, groups, files)
    (host.procfs / "meminfo").write_text(f"MemAvailable: {machine_mib << 10} kB\n")
    assert available_memory_bytes(host) == min(300, machine_mib) * MIB


@pytest.mark.parametrize(
    ("files", "swap_mib", "free_mib"),
    [
        ({"a/memory.oom.group": "0"}, 0, None),
        ({"a/memory.oom.group": "1", "a/memory.high": "1"}, 0, 300),
        ({"a/b/memory.oom.group": "1", "a/b/memory.stat": ""}, 0, 300),
        ({"a/memory.oom.group": "1", "a/b/memory.max": "1", "a/b/memory.stat": ""}, 0, 300),
        ({"a/memory.oom.group": "1", "a/memory.max": "max"}, 0, 4_000),
        ({"a/memory.oom.group": "1"}, 50, 350),
        (
            {"a/memory.oom.group": "1", "a/memory.swap.max": "0", "a/memory.swap.current": "0"},
            50,
            300,
        ),
    ],
)
def test_memory_until_the_whole_group_is_killed(
    tmp_path: Path, files: dict[str, str], swap_mib: int, free_mib: int | None
) -> None:
    host = fake_host(tmp_path, "0::/a/b", V2_USAGE | files)
    meminfo = f"MemAvailable: {4_000 << 10} kB\nSwapFree: {swap_mib << 10} kB\n"
    (host.procfs / "meminfo").write_text(meminfo)
    assert bytes_until_group_kill(host) == (free_mib and free_mib * MIB)


@pytest.mark.parametrize("case", CASES)
def test_cgroup_limits_are_detected(tmp_path: Path, case: str) -> None:
    groups, files, memory_bytes, cores = CASES[case]
    host = fake_host(tmp_path, groups, files)
    assert group_limits(host) == GroupLimits(memory_bytes=memory_bytes, cores=cores)
    physical_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert memory_bytes_max(host) == min(
        MEMORY_BYTES_MAX, min(physical_bytes, memory_bytes or physical_bytes) // 2
    )
    assert check_cgroup(host).status == ("note" if memory_bytes or cores else "ok")
