"""Disks are kept only after their job has ended, and expire."""

import json
import os
import time

import pytest

from maxwell.engine.drivers.vm.results import crash_warning
from maxwell.vm.disk import directory
from maxwell.vm.kept_disks import (
    GROUP_DISKS_MAX,
    RETENTION_DAYS,
    DiskOwner,
    LiveDisk,
    expire_disks,
    kept_disks,
)
from support.program import maxwell


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path))
    monkeypatch.setattr(directory, "is_recoverable", lambda path: "unused" not in path.name)


def create(job="job", **fields):
    return LiveDisk(DiskOwner(job=job, directory="/no/such\udcff", **fields))


def age(disk):
    then_s = time.time() - (RETENTION_DAYS + 1) * 86_400
    for path in (disk.path, *disk.path.iterdir()):
        os.utime(path, (then_s, then_s))


def test_retention_starts_when_a_crash_is_noticed(tmp_path):
    disk, unused = create("../a/b"), create("unused")
    age(disk)
    expire_disks()
    assert (kept_disks(), disk.path.exists(), unused.path.exists()) == ([], True, True)
    disk.release()
    unused.release()
    expire_disks()
    assert [kept.path for kept in kept_disks()] == [disk.path] == list(tmp_path.glob("disks/*"))
    age(disk)
    expire_disks()
    assert not disk.path.exists()


def test_a_group_cannot_displace_other_disks():
    for group in ("", "tenant"):
        for _ in range(GROUP_DISKS_MAX + 2):
            create(group=group).keep()
    expire_disks()
    groups = [disk.owner.group for disk in kept_disks()]
    assert (groups.count(""), groups.count("tenant")) == (GROUP_DISKS_MAX + 2, GROUP_DISKS_MAX)


@pytest.mark.parametrize(("bytes_max", "count"), [(1, 1), (5 << 19, 2), (100 << 20, 10)])
def test_a_tenants_disks_are_limited_by_the_space_they_occupy(bytes_max, count):
    for _ in range(10):
        disk = create(group="tenant", group_bytes_max=bytes_max)
        (disk.path / "disk").write_bytes(os.urandom(1 << 20))
        os.truncate(disk.path / "disk", 1 << 30)
        disk.keep()
    expire_disks()
    assert len(kept_disks()) == count


def test_crash_warning_finds_the_disk_by_any_path_to_the_state(tmp_path):
    disk = create(attempt=f"{tmp_path.resolve()}/slots-7", is_cluster_job=True)
    disk.release()
    warning = crash_warning(f"{tmp_path}/disks/../slots-", 7)
    assert f"{disk.path.name}` with `--to DIR` on host {os.uname().nodename}" in warning


def test_command_lists_and_discards_disks_and_keeps_them_after_an_error(tmp_path):
    first, second = create(), create()
    assert (first.keep(), second.keep()) == (True, True)
    assert first.path.name.encode() in maxwell("recover", cwd=tmp_path).out
    for name, text in (("job", "2 kept disks"), ("..", "no kept disk"), (first.path.name, "--to")):
        done = maxwell("recover", name, cwd=tmp_path)
        assert (done.code, text in done.err) == (125, True), done.err
    assert maxwell("recover", "--discard", second.path.name, cwd=tmp_path).code == 0
    listed = json.loads(maxwell("recover", "--json", cwd=tmp_path).out)
    assert [row["disk"] for row in listed] == [first.path.name]
