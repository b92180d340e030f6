"""Disks are kept only after their job has ended, and expire."""

import json
import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from maxwell.engine.drivers.vm.results import crash_warning, crashed_disks
from maxwell.runtimes.vm.disk import directory
from maxwell.runtimes.vm.disk.directory import is_recoverable
from maxwell.runtimes.vm.kept_disks import (
    GROUP_DISKS_MAX,
    RETENTION_DAYS,
    DiskOwner,
    LiveDisk,
    expire_disks,
    kept_disks,
)
from maxwell.runtimes.vm.spec import DRIVES
from maxwell.util.clock import SYSTEM_CLOCK
from support.program import maxwell


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path))
    monkeypatch.setattr(directory, "is_recoverable", lambda path: "unused" not in path.name)


def create(job="job", **fields):
    return LiveDisk(DiskOwner(job=job, directory="/no/such\udcff", **fields))


@pytest.fixture
def advance(monkeypatch):
    """Returns a function that lets days pass, or only steps the system clock."""
    offsets_ns = {"wall": 0, "boot": 0}
    utime = os.utime
    for name in offsets_ns:
        read = getattr(SYSTEM_CLOCK, f"{name}_ns")
        monkeypatch.setattr(SYSTEM_CLOCK, f"{name}_ns", lambda n=name, r=read: r() + offsets_ns[n])
    monkeypatch.setattr(time, "time", SYSTEM_CLOCK.wall_s)
    monkeypatch.setattr(os, "utime", lambda path, *_: utime(path, (time.time(), time.time())))

    def advance(days, *, is_step=False):
        for name in ["wall"] if is_step else offsets_ns:
            offsets_ns[name] += days * 86_400 * 10**9

    return advance


@pytest.mark.parametrize(("before", "after"), [(0, 30), (0, -30), (-30, 30), (30, -30)])
def test_clock_steps_do_not_change_the_retention(advance, before, after):
    disk = create()
    expire_disks()
    advance(before, is_step=True)
    disk.keep()
    advance(after, is_step=True)
    for days, is_kept in ((0, True), (RETENTION_DAYS - 1, True), (2, False)):
        advance(days)
        expire_disks()
        assert disk.path.exists() == is_kept


@pytest.mark.parametrize("state", [b"", b'{"periods": []}', b'{"periods": [[0, 0, 0]]}'])
def test_unknown_clock_history_restarts_the_retention(advance, tmp_path, state):
    create().keep()
    (tmp_path / "disks.clock").write_bytes(state)
    for is_step in (True, False):
        advance(30, is_step=is_step)
        expire_disks()
        assert len(kept_disks()) == is_step


def test_vm_starts_read_the_records_only_after_a_disk_was_kept(monkeypatch):
    for _ in range(GROUP_DISKS_MAX):
        create(group="job").keep()
    expire_disks()
    reads, read_bytes = [], Path.read_bytes
    monkeypatch.setattr(Path, "read_bytes", lambda path: reads.append(path) or read_bytes(path))
    create().remove()
    expire_disks()
    assert reads == []
    create(group="job").keep()
    expire_disks()
    assert len(kept_disks()) == GROUP_DISKS_MAX


def test_sandbox_reclaims_its_disk_and_prefers_it_to_a_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(directory, "is_recoverable", is_recoverable)
    owner = DiskOwner(job="box", directory="")
    for content in ("first", "stale"):
        (tmp_path / "disk").unlink(missing_ok=True)
        (tmp_path / "disk").write_text(content)
        disk = LiveDisk(owner, "sandbox-1")
        assert kept_disks() == []
        directory.salvage_drives(tmp_path, disk.path)
        disk.release()
        assert [(kept.path / "disk").read_text() for kept in kept_disks()] == ["first"]


def test_record_is_durable_before_the_disk_is_recoverable(tmp_path, monkeypatch):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    disk, machine = create(), SimpleNamespace(disk_bytes=1, root=tmp_path / "image")
    for name in DRIVES:
        (tmp_path / name).touch()
    spec = SimpleNamespace(machine=machine, disk=disk.path, checkpoint=tmp_path, shares=())
    directory.save_baselines(directory.prepare_disk(spec, None), b"state")
    disk.release()
    record = disk.path / "job.json"
    assert [p for p in (record, *record.parents[:3]) if p.stat().st_ino not in synced] == []


def test_retention_starts_when_a_crash_is_noticed(tmp_path, advance):
    disk, unused = create("../a/b"), create("unused")
    advance(RETENTION_DAYS + 1)
    expire_disks()
    assert (kept_disks(), disk.path.exists(), unused.path.exists()) == ([], True, True)
    disk.release()
    unused.release()
    expire_disks()
    assert [kept.path for kept in kept_disks()] == [disk.path] == list(tmp_path.glob("disks/*"))
    advance(RETENTION_DAYS + 1)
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
    warning = crash_warning(crashed_disks(f"{tmp_path}/disks/../slots-", [6, 7])[7])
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
