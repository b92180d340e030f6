"""The disk of a real VM: its overlay, its limit, and recovery after the runner is killed."""

import ast
import inspect
import os
import random
import resource
import signal

import pytest

from maxwell.runtimes.vm.disk.directory import is_consistent, mark_consistent
from maxwell.runtimes.vm.disk.recovery import recover
from support.program import await_true, children_of
from support.supervised_vm import started
from support.vm_files import NAMES, mutate, read_tree, snapshot, write_tree

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment")]

EVALUATOR = f"""
import mmap, os, random, shutil, stat, sys
from contextlib import suppress
from pathlib import Path
NAMES = {NAMES!a}
{inspect.getsource(mutate)}
{inspect.getsource(snapshot)}
def remove_tree(path):
    is_tree = path.is_dir() and not path.is_symlink()
    shutil.rmtree(path) if is_tree else path.unlink(missing_ok=True)
for line in sys.stdin:
    print(ascii(eval(line)), flush=True)
"""
SHELL = 'while read -r line; do echo $(eval "$line" 2>&1); done'


def evaluate(vm, expression):
    return ast.literal_eval(vm.echo(expression.encode()).decode())


def copy_back(vm):
    """Requests a snapshot that fails after the files have been copied."""
    vm.supervisor.send_to_runner("suspend", "/dev/null/checkpoint")
    vm.wait_for("vm", "suspend_failed")


def kill(vm):
    os.kill(vm.pid, signal.SIGKILL)
    vm.wait_for("gone")


@pytest.mark.parametrize("seed", [0, 1, 2, 3])
def test_host_follows_the_overlay_and_a_recovery_completes_it(tmp_path, seed):
    files = dict.fromkeys(["x/y/z/f", "x/y/g", "x/h", "o/p/q", "t/u", "map"], "old")
    work = write_tree(tmp_path / "work", files | {"run.py": EVALUATOR})
    for number in range(4):
        mutate(write_tree(work / f"r/{number}", {}), random.Random(4 * seed + number), 25)
    steps = [
        "os.rename('x', 'w'), os.rename('w/y', 'o/y'), os.remove('o/y/g')",
        "os.rename('o/y', 'w/y'), os.rename('w', 'x'), shutil.rmtree('o'), os.makedirs('o/p')",
        "shutil.rmtree('t'), os.link('x/h', 't'), os.rename('x/y/z', 'x/y/v')",
        "(memory := mmap.mmap(os.open('map', os.O_RDWR), 0)).write(b'1')",
        "memory.write(b'2')",
        *[f"mutate(Path('r'), random.Random({seed}.{n}), 6)" for n in range(20 if seed else 3)],
    ]
    with started(work, script="exec python3 -S run.py") as vm:
        assert evaluate(vm, "snapshot(Path())") == snapshot(work)
        for step in steps:
            expected = evaluate(vm, f"({step}, snapshot(Path()))[-1]")
            copy_back(vm)
            assert snapshot(work) == expected, step
        evaluate(vm, "os.rename('x', 'last'), memory.write(b'3'), os.remove('t')")
        evaluate(vm, "mutate(Path('r'), random.Random(0), 6), os.sync()")
        expected = evaluate(vm, "snapshot(Path())")
        kill(vm)
    disk = work.with_suffix(".disk")
    assert not is_consistent(disk)  # Change sets before the command's exit do not count.
    mark_consistent(disk)  # The command wrote nothing after its `sync`.
    for _ in range(2 if seed else 1):
        assert recover(disk) == ([], "", ([], True), True)
        assert snapshot(work) == expected


def test_full_disk_gives_enospc_and_keeps_the_results(tmp_path):
    work = tmp_path / "work"
    with started(work, script=SHELL) as vm:
        assert vm.echo(b"echo kept > result; fallocate -l 9G /tmp/large") == b""
        assert b"No space left on device" in vm.echo(b"fallocate -l 2G /var/larger")
        assert b"No space left on device" in vm.echo(b"head -c 50M /dev/zero > /tmp/more")
        assert (work.with_suffix(".disk") / "disk").stat().st_blocks * 512 < 100 << 20
        vm.supervisor.process.stdin.close()
        assert vm.wait_for("gone")[0] == 0
    assert read_tree(work) == {"result": "kept\n"}
    assert is_consistent(work.with_suffix(".disk"))


def test_file_larger_than_memory_costs_neither_memory_nor_lasting_space(tmp_path):
    disk = tmp_path / "work.disk/disk"
    with started(tmp_path / "work", script=SHELL) as vm:
        assert vm.echo(b"dd if=/dev/zero of=/tmp/x bs=1M count=900 status=none; sync") == b""

        def held_bytes():
            vm.wait_for("used")
            return vm.supervisor.erasure.held_bytes

        await_true("the page cache is released", lambda: held_bytes() < 330 << 20)
        vm.echo(b"rm /tmp/x; sync")
        await_true("the space is released", lambda: disk.stat().st_blocks * 512 < 50 << 20)


def test_write_error_on_the_host_fails_the_job_and_synced_files_are_recovered(tmp_path):
    work = write_tree(tmp_path / "work", {"input": "old"})
    with started(work, script=SHELL) as vm:
        assert vm.echo(b"echo kept > result; sync result .") == b""
        (monitor,) = children_of(*children_of(vm.pid))
        resource.prlimit(monitor, resource.RLIMIT_FSIZE, (0, 0))
        assert vm.echo(b"echo lost > new; mv new input; sync input") != b""
        vm.supervisor.process.stdin.close()
        assert "the host's disk may be full" in vm.wait_for("vm", "failed")[1]
        assert vm.wait_for("gone")[0] == 125
    result = recover(work.with_suffix(".disk"))
    assert (result.failure, result.is_consistent) == ("", False)
    assert read_tree(work) == {"input": "old", "result": "kept\n"}
