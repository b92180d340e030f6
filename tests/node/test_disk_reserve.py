"""A disk is full for the daemon only if it cannot use the blocks that are kept for root either.

The numbers are those of `statvfs`. tests/node_image/test_failures.py fills a real partition.
"""

import os
from types import SimpleNamespace

import pytest

from maxwell.node.storage import disk_reserve

MIB = 1 << 20


@pytest.mark.parametrize(
    ("has_capability", "jobs_mib", "root_mib", "inodes", "is_full", "only_for_jobs"),
    [
        pytest.param(True, 500, 700, 9, False, False, id="room"),
        pytest.param(True, 0, 200, 9, True, True, id="node-image"),
        pytest.param(False, 0, 200, 9, True, False, id="ordinary-user"),
        pytest.param(True, 0, 30, 9, True, False, id="reserved-blocks-used-up"),
        pytest.param(True, 500, 700, 0, True, False, id="no-inodes"),
    ],
)
def test_full_disk(
    tmp_path, monkeypatch, has_capability, jobs_mib, root_mib, inodes, is_full, only_for_jobs
):
    disk = SimpleNamespace(f_frsize=MIB, f_blocks=4_000, f_bavail=jobs_mib, f_bfree=root_mib)
    disk.f_files, disk.f_favail = 100, inodes
    monkeypatch.setattr(os, "statvfs", lambda _path: disk)
    monkeypatch.setattr(os, "geteuid", lambda: 1_000)
    monkeypatch.setattr(disk_reserve, "may_use_reserved_blocks", lambda: has_capability)
    reserve = disk_reserve.DiskReserve(tmp_path / "reserve")
    reserve.check(restores=False)
    assert (reserve.is_full, reserve.is_full_only_for_jobs) == (is_full, only_for_jobs)
