"""Checks the choice of monitor. Scripts stand in for the monitors, and a file for /dev/kvm."""

import time

import pytest

from maxwell.errors import ConfigError, VmError
from maxwell.vm.monitors import selection
from maxwell.vm.monitors.selection import known_backends, select_backend
from maxwell.vm.timeout import ActiveTimeout
from support.program import HANG_S

VERSIONS = {
    "qemu-system-x86_64": "QEMU emulator version 7.2.22 (Debian)",
    "firecracker": "Firecracker v1.16.1",
}


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a function that installs monitors and sets the result of their KVM probes."""
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))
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


@pytest.mark.extended
@pytest.mark.usefixtures("vm_environment")
def test_probe_succeeds_with_a_working_monitor(monkeypatch):
    monkeypatch.setattr(selection, "PROBE_TIMEOUT_S", HANG_S)
    assert selection._probe(select_backend(emulate=True), None) == ""
