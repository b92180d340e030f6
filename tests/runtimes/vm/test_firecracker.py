"""Tests the Firecracker monitor in its sandbox, and the behaviour of Firecracker that it relies on.

The tests use a fake program. tests/runtimes/vm/nested also runs them with the real one, which
verifies the fake; it sets MAXWELL_VM_MONITOR=firecracker.
"""

import json
import os
import resource
import shutil
import signal
import sys
import zlib
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest

from maxwell.errors import VmError
from maxwell.runtimes.command.confine.probe import checked_bubblewrap
from maxwell.runtimes.vm.channel import AgentChannel
from maxwell.runtimes.vm.images.boot_files import boot_files
from maxwell.runtimes.vm.monitors.firecracker import Firecracker
from maxwell.runtimes.vm.monitors.firecracker_api import (
    API_SOCKET,
    SOCKET_DIRECTORY,
    VSOCK_SOCKET,
    ApiClient,
    RequestRejectedError,
)
from maxwell.runtimes.vm.monitors.process import MonitorProcess
from maxwell.runtimes.vm.monitors.selection import select_backend
from maxwell.runtimes.vm.spec import Backend, Machine
from maxwell.runtimes.vm.timeout import ActiveTimeout
from support.program import HANG_S

IS_REAL = os.environ.get("MAXWELL_VM_MONITOR") == "firecracker"
MEMORY_MIB = 128 if IS_REAL else 16


def timeout(limit_s=HANG_S):
    return ActiveTimeout(limit_s, "answer")


@pytest.fixture(scope="module")
def sandbox():
    prefix = str(Path(sys.base_prefix).resolve())
    return (*checked_bubblewrap(), "--ro-bind", prefix, prefix)


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    directory = tmp_path_factory.mktemp("firecracker")
    root = directory / "images" / "root"
    root.parent.mkdir()
    root.write_bytes(bytes(4_096))
    if IS_REAL:
        backend, boot = select_backend(), boot_files()
        kernel, initramfs = boot.kernel, boot.initramfs
    else:
        program = directory / "firecracker"
        source = Path(__file__).with_name("fake_firecracker.py").read_text()
        program.write_text(f"#!{Path(sys.executable).resolve()} -IS\n{source}")
        program.chmod(0o755)
        backend = Backend(
            monitor="firecracker",
            accelerator="tcg",  # Keeps /dev/kvm out of the sandbox.
            executable=str(program),
            version="1.16.1",
            cpu="fake",
            tsc_khz=1,
        )
        kernel = initramfs = root
    return Machine(
        backend=backend,
        kernel=str(kernel),
        initramfs=str(initramfs),
        boot_digest="",
        root=str(root),
        image_digest="",
        memory_mib=MEMORY_MIB,
        vcpus=1,
    )


def start(monitor, snapshot):
    """Starts a VM, and leaves its agent ready for a snapshot."""
    monitor.start(snapshot, timeout())
    handshake(monitor)
    return monitor


def handshake(monitor, limit_s=HANG_S):
    channel = AgentChannel(monitor)
    channel.wake(timeout(limit_s))
    channel.wait_until_awake(timeout())
    channel.quiesce()
    channel.wait_until_awake(timeout(), is_awake=False)


@pytest.fixture(scope="module")
def template(machine, sandbox, tmp_path_factory):
    directory = tmp_path_factory.mktemp("template")
    with Firecracker(machine, sandbox, "maxwell_probe=1") as monitor:
        start(monitor, None).save(directory, timeout())
    return directory


@pytest.fixture
def restore(machine, sandbox):
    with ExitStack() as stack:
        yield lambda snapshot: start(stack.enter_context(Firecracker(machine, sandbox)), snapshot)


def test_template_memory_is_sparse(template):
    status = (template / "memory").stat()
    assert status.st_size == MEMORY_MIB << 20
    assert status.st_blocks * 512 < status.st_size * 3 / 4


@pytest.mark.skipif(IS_REAL, reason="reads the fake's state; kvm_checks.py asks a real guest")
def test_only_the_nested_virtualisation_bits_are_cleared(template):
    config = json.loads(zlib.decompress((template / "state").read_bytes()))
    changes = {
        (entry["leaf"], entry["subleaf"], entry["flags"], change["register"], bit, value)
        for entry in config["cpu_config"]["cpuid_modifiers"]
        for change in entry["modifiers"]
        for bit, value in enumerate(reversed(change["bitmap"].removeprefix("0b")))
        if value != "x"
    }
    assert changes == {("0x1", "0x0", 0, "ecx", 5, "0"), ("0x80000001", "0x0", 0, "ecx", 2, "0")}


def test_template_restores_with_other_drives(machine, sandbox, tmp_path):
    machine = msgspec.structs.replace(machine, disk_bytes=1 << 30)
    first, second, snapshot = (tmp_path / name for name in ("first", "second", "snapshot"))
    for directory, base_bytes in ((first, 1 << 30), (second, 4_096)):
        directory.mkdir()
        for name, size in (("disk", machine.disk_bytes), ("base", base_bytes)):
            with (directory / name).open("wb") as file:
                file.truncate(size)
    snapshot.mkdir()
    with Firecracker(machine, sandbox, "maxwell_probe=1") as monitor:
        monitor.start(None, timeout(), first)
        handshake(monitor)
        monitor.save(snapshot, timeout())
    with Firecracker(machine, sandbox) as monitor:
        monitor.start(snapshot, timeout(), second)
        handshake(monitor)
        drives = Path(f"/proc/{monitor.process.pid}/root/vm")
        assert (drives / "disk").samefile(second / "disk")
        assert os.statvfs(drives / "base").f_flag & os.ST_RDONLY
        assert resource.prlimit(monitor.process.pid, resource.RLIMIT_FSIZE)[0] == 1 << 30
    if not IS_REAL:
        config = json.loads(zlib.decompress((snapshot / "state").read_bytes()))
        assert [x["cache_type"] for x in config["drives"] if not x["is_read_only"]] == ["Writeback"]


def test_checkpoint_is_packed_and_can_be_deleted_after_a_restore(restore, template, tmp_path):
    snapshot = template
    for name in ("first", "second"):
        monitor = restore(snapshot)
        if snapshot != template:
            shutil.rmtree(snapshot)
        snapshot = tmp_path / name
        snapshot.mkdir()
        monitor.save(snapshot, timeout())
        monitor.close()
        assert (snapshot / "memory").stat().st_size < (MEMORY_MIB << 20) * 3 / 4
    restore(snapshot)


def test_vm_continues_after_a_snapshot(restore, template, tmp_path):
    monitor = restore(template)
    monitor.save(tmp_path, timeout())
    monitor.resume(timeout())
    handshake(monitor)


def test_vm_continues_after_the_snapshot_cannot_be_stored(restore, template, tmp_path):
    monitor = restore(template)
    with pytest.raises(FileNotFoundError):
        monitor.save(tmp_path / "missing", timeout())
    monitor.resume(timeout())
    handshake(monitor)


def test_vm_continues_after_firecracker_fails_to_write(restore, template, tmp_path, monkeypatch):
    monitor = restore(template)
    monkeypatch.setattr(
        "maxwell.runtimes.vm.monitors.firecracker._inherited_path", lambda _: "/dev/full"
    )
    with pytest.raises(OSError, match="No space left on device"):
        monitor.save(tmp_path, timeout())
    monitor.resume(timeout())
    handshake(monitor)


def test_resume_without_a_snapshot_keeps_the_agent_reachable(restore, template):
    monitor = restore(template)
    monitor.resume(timeout())
    handshake(monitor)


def test_firecracker_1_16_1_blocks_vsock_after_a_bare_pause(restore, template, machine):
    monitor = restore(template)
    for state in ("Paused", "Resumed"):
        monitor.api.request("PATCH", "/vm", timeout(), {"state": state})
    if machine.backend.version == "1.16.1":
        with pytest.raises(VmError, match="timed out"):
            handshake(monitor, limit_s=3 if IS_REAL else 0.2)


def test_corrupt_state_is_reported(restore, template, tmp_path):
    (tmp_path / "state").write_bytes(b"corrupt" * 100)
    (tmp_path / "memory").symlink_to(template / "memory")
    with pytest.raises(VmError, match=r"rejected PUT /snapshot/load: .*snapshot state"):
        restore(tmp_path)


def test_killed_monitor_is_reported_and_leaves_no_files(restore, template, machine, tmp_path):
    monitor = restore(template)
    os.kill(monitor.process.pid, signal.SIGKILL)
    with pytest.raises(VmError, match="stopped unexpectedly"):
        monitor.save(tmp_path, timeout())
    assert os.listdir(Path(machine.root).parent) == ["root"]


def test_monitor_cannot_write_files_larger_than_its_memory(restore, template):
    limits = resource.prlimit(restore(template).process.pid, resource.RLIMIT_FSIZE)
    assert limits == (MEMORY_MIB << 20, MEMORY_MIB << 20)


def test_link_to_a_host_socket_is_not_followed(restore, template):
    monitor = restore(template)
    path = Path(f"/proc/{monitor.process.pid}/root{VSOCK_SOCKET}")
    path.symlink_to(path.rename(path.with_name("moved")))
    with pytest.raises(VmError, match="timed out"):
        monitor.connect(timeout(0.2))


def test_old_version_resumes_its_snapshots(machine, sandbox, template):
    backend = msgspec.structs.replace(machine.backend, version="1.8.0")
    with Firecracker(msgspec.structs.replace(machine, backend=backend), sandbox) as monitor:
        assert start(monitor, template).process.pid


def assert_rejected(api, reason, method, path, **fields):
    with pytest.raises(RequestRejectedError, match=reason):
        api.request(method, path, timeout(), fields)


def test_invalid_requests_are_rejected_before_the_start(machine, sandbox):
    arguments = ["--api-sock", API_SOCKET, "--level", "Error"]
    process = MonitorProcess(machine, sandbox, arguments, mounts=["--tmpfs", SOCKET_DIRECTORY])
    with ExitStack() as stack:
        stack.callback(process.close)
        api = ApiClient(process, timeout())
        stack.callback(api.close)
        size = {"mem_size_mib": MEMORY_MIB}
        assert_rejected(api, "Invalid request", "PUT", "/unknown", field=1)
        assert_rejected(api, "unknown field `x`", "PUT", "/machine-config", x=1)
        assert_rejected(api, "missing field `vcpu_count`", "PUT", "/machine-config", **size)
        assert_rejected(api, "invalid type", "PUT", "/machine-config", vcpu_count="1", **size)
        assert_rejected(api, "number of vCPUs", "PUT", "/machine-config", vcpu_count=33, **size)
        assert_rejected(api, "No such file", "PUT", "/boot-source", kernel_image_path="/missing")
        drive = {"drive_id": "root", "is_root_device": False, "path_on_host": "/vm/root"}
        assert_rejected(api, "Read-only file system", "PUT", "/drives/root", **drive)
        assert_rejected(api, "without kernel", "PUT", "/actions", action_type="InstanceStart")
        assert_rejected(api, "before starting", "PATCH", "/vm", state="Paused")
        api.put("/machine-config", timeout(), vcpu_count=1, **size)
        memory = {"backend_type": "File", "backend_path": "/missing"}
        load = {"snapshot_path": "/missing", "mem_backend": memory}
        assert_rejected(api, "after configuring boot-specific", "PUT", "/snapshot/load", **load)


def test_invalid_requests_are_rejected_while_running(restore, template):
    api = restore(template).api
    assert_rejected(api, "after starting", "PUT", "/machine-config", vcpu_count=1, mem_size_mib=1)
    assert_rejected(api, "unknown variant", "PATCH", "/vm", state="Stopped")
    paths = {"snapshot_path": "/dev/null", "mem_file_path": "/dev/null"}
    assert_rejected(api, "unavailable while running", "PUT", "/snapshot/create", **paths)
