"""Checks the choice of monitor. Scripts stand in for the monitors, and a file for /dev/kvm."""

import os
import time

import pytest
from msgspec.structs import replace

from maxwell.errors import ConfigError, VmError
from maxwell.runtimes.vm.checkpoint import incompatibility, move_incompatibility
from maxwell.runtimes.vm.images.kernel import ensure_kernel
from maxwell.runtimes.vm.monitors import selection
from maxwell.runtimes.vm.monitors.selection import known_backends, select_backend
from maxwell.runtimes.vm.spec import Machine
from maxwell.runtimes.vm.templates import template_path
from maxwell.runtimes.vm.timeout import ActiveTimeout
from support.program import HANG_S
from support.runtimes.vm.images.samples import kernel_tree

VERSIONS = {
    "qemu-system-x86_64": "QEMU emulator version 7.2.22 (Debian)",
    "firecracker": "Firecracker v1.16.1",
}


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a function that installs monitors and sets the result of their KVM probes."""
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vm"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("MAXWELL_VM_MONITOR")
    monkeypatch.delenv("MAXWELL_FIRECRACKER", raising=False)
    monkeypatch.setattr(selection, "_KVM", str(tmp_path / "kvm"))

    def set_up(*programs, kvm=True, broken=()):
        probed = []
        for name in programs:
            (tmp_path / name).write_text(f"#!/bin/sh\necho '{VERSIONS[name]}'\n")
            (tmp_path / name).chmod(0o755)
        if kvm:
            (tmp_path / "kvm").touch()

        def probe(backend, progress):
            probed.append(backend.monitor)
            return "timed out" if backend.monitor in broken else ""

        monkeypatch.setattr(selection, "_probe", probe)
        return probed

    return set_up


@pytest.mark.parametrize(
    ("programs", "options", "expected", "probes"),
    [
        (VERSIONS, {}, "Firecracker 1.16.1 with KVM", ["firecracker"]),
        (["qemu-system-x86_64"], {}, "QEMU 7.2.22 with KVM", ["qemu"]),
        (VERSIONS, {"broken": ["firecracker"]}, "QEMU 7.2.22 with KVM", ["firecracker", "qemu"]),
        (VERSIONS, {"broken": ["firecracker", "qemu"]}, "emulation", ["firecracker", "qemu"]),
        (VERSIONS, {"kvm": False}, "emulation, which is slow and isolates less", []),
    ],
)
def test_best_working_monitor_is_chosen_and_probed_once(host, programs, options, expected, probes):
    probed = host(*programs, **options)
    assert expected in select_backend().description
    assert expected in select_backend().description
    assert probed == probes


def test_forced_emulation_and_listing_do_not_probe(host):
    probed = host(*VERSIONS)
    assert select_backend(emulate=True).is_emulated
    assert [failure for _, failure in known_backends()] == [None, None, ""]
    assert probed == []


@pytest.mark.parametrize(
    ("choice", "options", "error", "message"),
    [
        ("auto", {}, VmError, "qemu-system-x86_64 is not installed"),
        ("firecracker", {}, VmError, "Firecracker was not found"),
        ("kvm", {"kvm": False}, VmError, "is missing or not accessible"),
        ("emulate", {}, ConfigError, "unknown monitor 'emulate'"),
    ],
)
def test_unusable_choice_is_explained(host, monkeypatch, choice, options, error, message):
    host(**options)
    monkeypatch.setenv("MAXWELL_VM_MONITOR", choice)
    with pytest.raises(error, match=message):
        select_backend()


def test_fallback_names_its_reason(host, tmp_path):
    host(*VERSIONS, kvm=False)
    assert select_backend().description.endswith(f"(no {tmp_path}/kvm)")
    assert select_backend(emulate=True).fallback_reason == ""
    host(broken=["firecracker", "qemu"])
    assert "QEMU 7.2.22 with KVM failed its test: timed out" in select_backend().description
    (tmp_path / "qemu-system-x86_64").unlink()
    with pytest.raises(VmError, match=r"Firecracker 1\.16\.1 with KVM failed its test: timed out"):
        select_backend()


def test_another_guest_kernel_repeats_the_probe(host, tmp_path, monkeypatch):
    probed = host("qemu-system-x86_64", broken=["qemu"])
    for name in ("first", "second"):
        tree = kernel_tree(tmp_path / name, b"\x7fELF" + name.encode())
        monkeypatch.setenv("MAXWELL_VM_KERNEL", str(tree))
        ensure_kernel(print)
        assert select_backend() == select_backend()
    assert probed == ["qemu", "qemu"]


def test_release_binaries_are_found_and_old_ones_skipped(host, tmp_path, monkeypatch):
    def install(version):
        path = tmp_path / f"firecracker-v{version}-x86_64"
        path.write_text(f"#!/bin/sh\necho Firecracker v{version}\n")
        path.chmod(0o755)

    probed = host("qemu-system-x86_64")
    install("1.7.0")
    assert "QEMU 7.2.22 with KVM (Firecracker 1.7.0 is too old" in select_backend().description
    assert probed == ["qemu"]
    monkeypatch.setenv("MAXWELL_VM_MONITOR", "firecracker")
    with pytest.raises(VmError, match="too old"):
        select_backend()
    for version in ("1.15.1", "1.16.0"):
        install(version)
        with pytest.raises(VmError, match=f"{version} is too old"):
            select_backend()
    install("1.16.1")
    assert select_backend().description == "Firecracker 1.16.1 with KVM"


def test_checkpoint_keeps_its_monitor_after_a_better_one_is_installed(host):
    host("qemu-system-x86_64")
    saved = select_backend()
    host("firecracker")
    assert selection.backend_for_checkpoint(saved, emulate=False) == saved != select_backend()


def test_host_kernel_selects_templates_and_restricts_only_moves(host):
    def template(backend):
        paths = dict.fromkeys(("kernel", "initramfs", "boot_digest", "root", "image_digest"), "")
        return template_path(Machine(backend=backend, memory_mib=256, vcpus=1, **paths))

    host(*VERSIONS)
    assert select_backend().host_kernel == os.uname().release
    assert select_backend(emulate=True).host_kernel == ""
    releases = ("6.8.0-1", "6.12.1", "6.12.9", "")
    old, new, patched, unknown = (replace(select_backend(), host_kernel=x) for x in releases)
    assert template(patched) != template(new) == template(replace(new, fallback_reason="any"))
    assert incompatibility(new, old) == ""
    assert "needs Linux 6.12.1" in move_incompatibility(new, old)
    for source, target in ((old, new), (patched, new), (unknown, old)):
        assert move_incompatibility(source, target) == ""


def test_timeout_excludes_time_spent_frozen(monkeypatch):
    now_s = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now_s[0])
    timeout = ActiveTimeout(1, "boot")
    now_s[0] += 3_600
    timeout.check()
    for _ in range(6):
        now_s[0] += 0.125
        timeout.check()
    now_s[0] += 0.125
    with pytest.raises(VmError, match="timed out after 1 s waiting for the VM to boot"):
        timeout.check()


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_probe_succeeds_with_a_working_monitor(monkeypatch):
    monkeypatch.setattr(selection, "PROBE_TIMEOUT_S", HANG_S)
    assert selection._probe(select_backend(emulate=True), None) == ""
