"""Checks snapshot manifests: integrity, versions and compatibility."""

import contextlib
import json
import random

import pytest
from msgspec.structs import replace

from maxwell.errors import VmError
from maxwell.runtimes.vm.checkpoint import (
    MANIFEST,
    incompatibility,
    verify_snapshot,
    write_manifest,
)
from maxwell.runtimes.vm.monitors.qemu import machine_arguments
from maxwell.runtimes.vm.templates import template_path
from support.runtimes.vm.sample_snapshot import BACKEND, COMMAND, MACHINE


@pytest.fixture
def snapshot(tmp_path):
    (tmp_path / "state").write_bytes(b"memory")
    write_manifest(tmp_path, MACHINE, COMMAND)
    return tmp_path


def edit_manifest(snapshot, **fields):
    path = snapshot / MANIFEST
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


@pytest.mark.parametrize("accelerator", ["kvm", "tcg"])
def test_qemu_offers_no_nested_virtualisation(accelerator):
    machine = replace(MACHINE, backend=replace(BACKEND, accelerator=accelerator))
    arguments = machine_arguments(machine, "")
    assert arguments[arguments.index("-cpu") + 1].split(",")[-2:] == ["vmx=off", "svm=off"]


def test_template_that_booted_with_nested_virtualisation_is_not_used():
    assert template_path(MACHINE).name != "01-1445dc42ce4d4c10"  # Its name in version 0.1.0.


def test_manifest_keeps_arguments_that_are_not_utf8(snapshot):
    manifest = verify_snapshot(snapshot)
    assert (manifest.machine, manifest.command, manifest.size_bytes) == (MACHINE, COMMAND, 6)


@pytest.mark.parametrize(
    ("damage", "code", "reason"),
    [
        (lambda d: (d / "state").write_bytes(b"memorx"), "MX2105", "state does not match"),
        (lambda d: (d / "state").write_bytes(b"mem"), "MX2105", "state does not match"),
        (lambda d: (d / "state").unlink(), "MX2105", "state: No such file"),
        (lambda d: (d / MANIFEST).unlink(), "MX2105", "manifest.json: No such file"),
        (lambda d: (d / MANIFEST).write_text("[" * 10**5), "MX2105", "manifest.json"),
        (lambda d: edit_manifest(d, files={}), "MX2105", "invalid list of files"),
        (
            lambda d: edit_manifest(d, files={"../x": {"size_bytes": 0, "digest": ""}}),
            "MX2105",
            "invalid list of files",
        ),
        (lambda d: edit_manifest(d, version=3, machine=None), "MX2106", "has version 3"),
    ],
)
def test_damaged_snapshot_is_rejected_by_name(snapshot, damage, code, reason):
    damage(snapshot)
    with pytest.raises(VmError, match=reason) as raised:
        verify_snapshot(snapshot)
    assert raised.value.code == code


def test_mutated_manifests_raise_only_vm_errors(snapshot):
    original, rng, accepted = (snapshot / MANIFEST).read_bytes(), random.Random(1), 0
    for _ in range(500):
        data = bytearray(original)
        data[rng.randrange(len(data))] = rng.choice(b'0"{[-\xff\\,')
        (snapshot / MANIFEST).write_bytes(data)
        with contextlib.suppress(VmError):
            verify_snapshot(snapshot)
            accepted += 1
    assert accepted < 250


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"version": "7.2.9", "executable": "/other", "tsc_khz": 3_010_000}, ""),
        ({"version": "10.0.2"}, "needs qemu 7.2 (kvm), but the node has qemu 10.0 (kvm)"),
        ({"accelerator": "tcg"}, "has qemu 7.2 (tcg)"),
        ({"monitor": "firecracker"}, "has firecracker"),
        ({"cpu": "b"}, "needs the processor a, but the node has b"),
        ({"tsc_khz": 2_500_000}, "3000 MHz"),
    ],
)
def test_incompatibility_names_the_difference(change, reason):
    found = incompatibility(BACKEND, replace(BACKEND, **change))
    assert reason in found
    assert bool(found) == bool(reason)
