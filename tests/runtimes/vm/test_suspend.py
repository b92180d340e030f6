"""Suspends and resumes a real VM through its supervisor, without the engine."""

import os
import resource
from pathlib import Path

import pytest

from maxwell.config import ProcessConfig
from maxwell.runtimes.vm import templates
from maxwell.runtimes.vm.channel import AgentChannel
from maxwell.runtimes.vm.disk.blank import create_disk
from maxwell.runtimes.vm.launch import prepare_vm
from maxwell.runtimes.vm.monitors.factory import create_monitor
from maxwell.runtimes.vm.timeout import ActiveTimeout
from support.program import HANG_S, await_true, children_of
from support.supervised_vm import started
from support.vm_files import write_tree

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment")]


def test_vm_resumes_in_place_and_then_in_another_directory(tmp_path):
    checkpoint = tmp_path / "checkpoint"
    with started(tmp_path / "first") as vm:
        assert vm.echo(b"a") == b"1 a"
        size_bytes = vm.suspend(checkpoint)
        assert children_of(vm.pid) == []
        resident_pages = int(Path(f"/proc/{vm.pid}/statm").read_text().split()[1])
        assert resident_pages * os.sysconf("SC_PAGESIZE") < 4 << 20 < size_bytes
        # Only a request to resume may wake it: the checkpoint may be on its way to another node.
        assert vm.suspend(tmp_path / "other") == size_bytes
        vm.supervisor.send_to_runner("resume")
        assert vm.echo(b"b") == b"2 b"
        assert not any("memfd" in os.readlink(fd) for fd in Path(f"/proc/{vm.pid}/fd").iterdir())
        assert not checkpoint.exists()
        vm.suspend(checkpoint)
        vm.wait_for("used")
        assert vm.supervisor.erasure.freed_bytes < size_bytes // 2
    assert vm.supervisor.erasure.held_bytes == 0
    with started(tmp_path / "second", checkpoint) as vm:
        assert vm.echo(b"c") == b"3 c"
        vm.supervisor.process.stdin.close()
        assert vm.wait_for("gone")[0] == 0
    assert (tmp_path / "second/count").read_text() == "3\n"


def test_snapshot_taken_with_nested_virtualisation_resumes_without_it(tmp_path, monkeypatch):
    spec = ProcessConfig(name="vm", account="vm", command=("true",), confine=True, vm=True)
    prepared = prepare_vm(spec, vcpus=1, cwd=str(tmp_path))
    disk = write_tree(tmp_path / "disk", {"base": ""})
    old = tmp_path / "templates/old"
    old.parent.mkdir()
    with monkeypatch.context() as patch:
        patch.setattr("maxwell.runtimes.vm.monitors.qemu._NO_NESTING", "svm=on")
        templates._build(old, prepared.machine, prepared.sandbox)
    # Checkpoints of version 0.1.0 have this name for their processor.
    assert prepared.machine.backend.cpu == "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+rdrand"
    with create_monitor(prepared.machine, prepared.sandbox) as monitor:
        timeout = ActiveTimeout(HANG_S, "resume")
        create_disk(disk / "disk", prepared.machine.disk_bytes, old)
        monitor.start(old, timeout, disk)
        channel = AgentChannel(monitor)
        channel.wake(timeout)
        channel.wait_until_awake(timeout)


def test_failed_snapshot_leaves_the_vm_running_and_a_corrupt_one_is_rejected(tmp_path):
    checkpoint = tmp_path / "checkpoint"
    with started(tmp_path / "work") as vm:
        unlimited = resource.prlimit(vm.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(vm.pid, resource.RLIMIT_FSIZE, (8 << 20, unlimited[1]))
        vm.supervisor.send_to_runner("suspend", str(checkpoint))
        assert "File too large" in vm.wait_for("vm", "suspend_failed")[0]
        assert not checkpoint.exists()
        assert vm.echo(b"a") == b"1 a"
        resource.prlimit(vm.pid, resource.RLIMIT_FSIZE, unlimited)
        vm.suspend(checkpoint)
        with (checkpoint / "state").open("r+b") as file:
            os.pwrite(file.fileno(), b"corrupt", 20 << 20)
        vm.supervisor.send_to_runner("resume")
        code, message, _ = vm.wait_for("vm", "failed")
        assert (code, vm.wait_for("gone")[0]) == ("MX2105", 125)
        assert "the file state does not match its digest" in message


def test_memory_that_the_guest_returns_counts_as_erased(tmp_path):
    script = "dd if=/dev/zero of=/dev/shm/x bs=1M count=200 2>&-; echo full; read x"
    script += "; rm /dev/shm/x; read x"
    with started(tmp_path, script=script) as vm:
        assert vm.supervisor.process.stdout.readline() == b"full\n"

        def erasure():
            vm.wait_for("used")
            return vm.supervisor.erasure

        await_true("the memory is resident", lambda: erasure().held_bytes > 250 << 20)
        # This sample may precede the peak, and only sampled memory can count as erased.
        held_bytes = vm.supervisor.erasure.held_bytes
        os.write(vm.supervisor.process.stdin.fileno(), b"\n")
        await_true("the memory is released", lambda: erasure().held_bytes < 225 << 20)
        assert held_bytes - (225 << 20) < erasure().freed_bytes < 260 << 20


def test_file_that_could_not_be_written_is_retried_at_exit(tmp_path):
    (tmp_path / "old").write_text("x")
    script = "head -c 9M /dev/zero > new; rm old; echo done; read line"
    with started(tmp_path, script=script) as vm:
        assert vm.supervisor.process.stdout.readline() == b"done\n"
        unlimited = resource.prlimit(vm.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(vm.pid, resource.RLIMIT_FSIZE, (8 << 20, unlimited[1]))
        vm.supervisor.send_to_runner("suspend", str(tmp_path.with_suffix(".checkpoint")))
        vm.wait_for("vm", "suspend_failed")
        assert os.listdir(tmp_path) == ["old"]
        resource.prlimit(vm.pid, resource.RLIMIT_FSIZE, unlimited)
        vm.echo(b"")
        assert vm.wait_for("gone")[0] == 0
    assert [(path.name, path.stat().st_size) for path in tmp_path.iterdir()] == [("new", 9 << 20)]


def test_file_that_is_being_renamed_is_never_deleted_on_the_host(tmp_path):
    work = tmp_path / "work"
    for name in ("a", "m", "z"):
        (work / name).mkdir(parents=True)
    for number in range(200):
        (work / "m" / str(number)).touch()
    (work / "a/data").write_text("precious")
    program = "import os\nprint(flush=True)\nwhile 1: os.rename(*p); p.reverse()"
    script = f"""exec python3 -S -c 'p = ["a/data", "z/data"]; {program}'"""
    with started(work, script=script) as vm:
        vm.supervisor.process.stdout.readline()
        # A file in place of the checkpoint's parent fails each snapshot after the files are copied.
        for _ in range(20):
            vm.supervisor.send_to_runner("suspend", str(work / "m/0/checkpoint"))
            vm.wait_for("vm", "suspend_failed")
            assert [path.read_text() for path in work.glob("*/data")] == ["precious"]
