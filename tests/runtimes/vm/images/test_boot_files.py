"""Tests the kernel cache and the initramfs, with a small stand-in for the kernel."""

from __future__ import annotations

import os
import platform
import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images import boot_files as boot_files_module
from maxwell.runtimes.vm.images.boot_files import boot_files
from maxwell.runtimes.vm.images.kernel import ensure_kernel
from support.runtimes.vm.images.samples import (
    ELF,
    corrupt,
    debian_package,
    debris,
    kernel_tree,
    module,
)


@pytest.fixture(autouse=True)
def agent(store: Path, here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("MAXWELL_VM_KERNEL", str(kernel_tree(here / "kernel")))
    monkeypatch.setattr(boot_files_module, "AGENT_PATH", here / "agent")
    (here / "agent").write_bytes(b"agent")
    return here / "agent"


def read_cpio(data: bytes) -> dict[str, tuple[list[int], bytes]]:
    """Returns the header fields and the content of each member."""
    members, offset = {}, 0
    while offset < len(data):
        assert data[offset : offset + 6] == b"070701"
        fields = [int(data[i : i + 8], 16) for i in range(offset + 6, offset + 110, 8)]
        start = (offset + 110 + fields[11] + 3) & ~3
        name = data[offset + 110 : offset + 109 + fields[11]].decode()
        members[name] = fields, data[start : start + fields[6]]
        offset = (start + fields[6] + 3) & ~3
    return members


def test_initramfs_has_the_agent_and_the_modules_in_load_order() -> None:
    files = boot_files()
    assert files.kernel.read_bytes() == ELF
    members = read_cpio(files.initramfs.read_bytes())
    modules = {name: data for name, (_, data) in members.items() if name.startswith("modules/")}
    assert modules == {"modules/00-lz4_lib.ko": module(), "modules/01-erofs.ko": module("lz4-lib")}
    assert (members["init"][0][1], members["init"][1]) == (stat.S_IFREG | 0o755, b"agent")
    assert members["dev/console"][0][9:11] == [5, 1]
    assert members["lib/maxwell_guest.py"][1]


def test_new_agent_rewrites_only_the_initramfs(agent: Path) -> None:
    old = boot_files()
    agent.write_bytes(b"new agent")
    steps: list[str] = []
    new = boot_files(steps.append)
    assert (steps, new.kernel) == ([], old.kernel)
    assert new.digest != old.digest
    assert old.initramfs.exists()


def test_unused_files_are_pruned(agent: Path, here: Path) -> None:
    old = boot_files()
    os.utime(old.initramfs.parent, (0, 0))
    os.utime(old.kernel.parent, (0, 0))
    assert boot_files() == old  # This marks both as used.
    agent.write_bytes(b"new agent")
    boot_files()
    assert old.initramfs.exists()
    os.utime(old.initramfs.parent, (0, 0))
    os.utime(old.kernel.parent, (0, 0))
    other = ensure_kernel(print, modules=["unused"])
    os.utime(other.directory, (0, 0))
    (here / "kernel/boot/vmlinuz-6.12").rename(here / "kernel/boot/vmlinuz-6.13")
    (here / "kernel/boot/vmlinuz-6.13").write_bytes(ELF + b"2")
    assert boot_files().kernel.read_bytes() == ELF + b"2"
    assert not old.initramfs.exists()
    assert not old.kernel.exists()
    assert other.path.exists()


def test_concurrent_callers_unpack_the_kernel_once(store: Path) -> None:
    steps: list[str] = []
    with ThreadPoolExecutor(6) as pool:
        results = set(pool.map(boot_files, [steps.append] * 6))
    assert len(results) == steps.count("unpacking the guest kernel") == 1
    assert debris(store) == []


@pytest.mark.parametrize("name", ["kernel", "initramfs"])
def test_corrupt_file_is_recreated(name: str) -> None:
    files = boot_files()
    path = getattr(files, name)
    content = path.read_bytes()
    corrupt(path)
    assert boot_files() == files
    assert path.read_bytes() == content


@pytest.mark.skipif(not shutil.which("dpkg-deb"), reason="needs dpkg")
def test_kernel_from_a_package_file(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = debian_package(here / "packages", "linux-image", here / "kernel")
    for path in (package, package.parent):
        monkeypatch.setenv("MAXWELL_VM_KERNEL", str(path))
        assert ensure_kernel(print).path.read_bytes() == ELF


@pytest.mark.parametrize(
    ("removed", "message"),
    [
        ("kernel", "MAXWELL_VM_KERNEL names a path that does not exist"),
        ("kernel/boot", "expected one vmlinuz or vmlinux file, found 0"),
        ("kernel/lib/modules/6.12/kernel", "lacks these modules: erofs"),
    ],
)
def test_unusable_kernel(store: Path, removed: str, message: str) -> None:
    shutil.rmtree(removed)
    with pytest.raises(VmError, match=message):
        boot_files()
    assert debris(store) == []


def test_host_without_apt_is_told_to_supply_a_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MAXWELL_VM_KERNEL")
    monkeypatch.setenv("PATH", "/nonexistent")
    with pytest.raises(VmError, match="no apt") as error:
        boot_files()
    assert "MAXWELL_VM_KERNEL" in str(error.value.hint)


@pytest.mark.parametrize(
    ("machine", "message"), [("x86_64", "agent is missing"), ("aarch64", "this one is aarch64")]
)
def test_missing_agent_or_other_architecture(
    agent: Path, monkeypatch: pytest.MonkeyPatch, machine: str, message: str
) -> None:
    if machine == "x86_64":  # Arm64 has the agent, for confined commands.
        agent.unlink()
    monkeypatch.setattr(platform, "machine", lambda: machine)
    with pytest.raises(VmError, match=message) as error:
        boot_files()
    assert error.value.code == "MX2101"
