"""However a VM ends, every synced file arrives or is recoverable, and its status says which."""

import json
import logging
import os
import random
import re
import signal
import subprocess
from contextlib import contextmanager, suppress

import pytest

from maxwell.errors import NodeError
from maxwell.runtimes.vm.kept_disks import disks_directory
from support.node.counting_vm import assert_audit_passes, descendants, lines
from support.node.daemon_process import DaemonProcess
from support.program import HANG_S, await_true, maxwell, read_cmdline

pytestmark = pytest.mark.usefixtures("vm_environment")

_log = logging.getLogger(__name__)

SEED = os.environ.get("MAXWELL_TEST_SEED", "1")
WRITE = """mkdir out; i=0
while [ $((i += 1)) -le $0 ]; do
    echo "result $i" > out/$i || exit 1
    [ $((i % ($0 / 10))) != 0 ] || { sync -f . && sync out && echo $i; } || exit 1
done 2> /dev/null
sleep $1
"""
"""`syncfs` succeeds on a file system that an error has stopped, but `fsync` does not."""
FILES = 20_000
LONG_S = 10 * HANG_S
large = [pytest.mark.slow, pytest.mark.timeout(3 * LONG_S)]
MOMENTS = [
    pytest.param(200, "writing", marks=pytest.mark.slow),
    pytest.param(FILES, "writing", marks=large),
    pytest.param(FILES, "copying", marks=large),
]


class Trial:
    """A job that writes files, and prints how many it has synced."""

    def __init__(self, root, seed):
        self.root, self.work, self.random = root, root / "work", random.Random(seed)
        self.name = f"results-{os.urandom(4).hex()}"
        self.work.mkdir()
        (root / "here").mkdir()

    def daemon(self):
        node = DaemonProcess(self.root / "here/node", "--budget", "100kJ")
        node.minted *= 100
        return node

    def submit(self, node, count, *, idle_s=0, funds="10kJ"):
        command = ["sh", "-c", WRITE, str(count), str(idle_s)]
        return node.client.submit(command, name=self.name, vm=True, cwd=self.work, funds=funds)

    def run_to(self, node, count, moment):
        job = self.submit(node, count, idle_s=0 if moment == "copying" else 10_000)
        progress = self.arrived if moment == "copying" else lambda: synced(job)
        target = self.random.randint(1, count * 3 // 4)
        await_true(moment, lambda: progress() >= target or job.info().outcome, within_s=LONG_S)
        return job

    def arrived(self):
        return len(os.listdir(self.work / "out")) if (self.work / "out").exists() else 0

    def wait(self, job):
        await_true("the job ends", lambda: job.info().outcome, within_s=LONG_S)

    def verify(self, node, *, follows_shutdown=False):
        """Recovers the files if the exit code says so, checks them, and returns the cause."""
        job = node.client.process(self.name)
        self.wait(job)
        waited = maxwell("wait", self.name, "--json", "--node", str(node.state), cwd=self.root)
        cause, count = json.loads(waited.out)[0]["cause"], synced(job)
        _log.info("%s (%d): %d synced, %d arrived", cause, waited.code, count, self.arrived())
        _log.info(job.info().reason)
        disks = re.findall(r"`maxwell\s+recover\s+([^`]+)`", job.why())
        assert bool(disks) == (waited.code == 125), job.why()
        if disks:
            done = maxwell("recover", disks[0], cwd=self.root)
            assert done.code == 0, done.err
        for number in range(1, count + 1):
            path = self.work / f"out/{number}"
            if follows_shutdown and not path.read_text():
                # A shutdown copied it before it was written. A crashed disk replaces no file.
                (recovered,) = path.parent.glob(f"{number}.*")
                recovered.replace(path)
            assert path.read_text() == f"result {number}\n"
        assert all(path.name.isdigit() for path in self.work.glob("out/*"))
        assert not list(disks_directory().glob(f"{self.name}-*"))
        return cause


def synced(job):
    return max((int(line) for line in lines(job) if line.isdigit()), default=0)


def causes(interruption, moment):
    return {interruption, "exited"} if moment == "copying" else {interruption}


@pytest.fixture
def trial(tmp_path, request):
    return Trial(tmp_path, f"{SEED} {request.node.name}")


@contextmanager
def small_disk(path, size_kib):
    """Mounts a small file system, and yields a function that enlarges it."""
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size_kib}k", "tmpfs", path]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    try:
        yield lambda: subprocess.run(["mount", "-o", "remount,size=1g", path], check=True)
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.parametrize(("count", "moment"), MOMENTS)
def test_kill(trial, count, moment):
    with trial.daemon() as node:
        job = trial.run_to(node, count, moment)
        with suppress(NodeError):  # The copy may finish first.
            job.kill()
        assert trial.verify(node) in causes("kill_requested", moment)
    assert_audit_passes(node)


@pytest.mark.parametrize(("count", "moment"), MOMENTS)
def test_sigkill_of_the_daemon(trial, count, moment):
    with trial.daemon() as node:
        trial.run_to(node, count, moment)
        tree = descendants(node.pid)
        os.kill(node.pid, signal.SIGKILL)
        await_true("every process exits", lambda: not any(map(read_cmdline, tree)))
    with trial.daemon() as node:
        assert trial.verify(node) in causes("node_lost", moment)
    assert_audit_passes(node)


@pytest.mark.slow
def test_sigkill_of_the_runner_after_a_node_restart(trial):
    with trial.daemon() as node:
        trial.run_to(node, 2_000, "writing")
    with trial.daemon() as node:
        job = node.client.process(trial.name)
        await_true("it resumes", lambda: job.info().vm_state == "running" and synced(job) == 2_000)
        runner = next(pid for pid in descendants(node.pid) if b"vm.runner" in read_cmdline(pid))
        os.kill(runner, signal.SIGKILL)
        assert trial.verify(node, follows_shutdown=True) == "results_missing"


@pytest.mark.parametrize("joules_max", [pytest.param(j, marks=large) for j in (40, 200)])
def test_bankruptcy(trial, joules_max):
    with trial.daemon() as node:
        trial.submit(node, FILES, funds=f"{trial.random.randint(joules_max // 2, joules_max)}J")
        assert trial.verify(node) in {"budget_exhausted", "exited", "results_missing"}
    assert_audit_passes(node)


@pytest.mark.parametrize("full", [pytest.param(name, marks=large) for name in ("work", "disks")])
def test_full_host_disk(trial, full, vm_environment, monkeypatch):
    store = trial.root / "vm"
    (store / "disks").mkdir(parents=True)
    for path in vm_environment.iterdir():
        if path.name != "disks":
            (store / path.name).symlink_to(path)
    monkeypatch.setenv("MAXWELL_VM_DIR", str(store))
    path = trial.work if full == "work" else store / "disks"
    with small_disk(path, trial.random.randint(FILES, 3 * FILES)) as grow, trial.daemon() as node:
        trial.wait(trial.submit(node, FILES))
        grow()
        assert trial.verify(node) == "results_missing" or full == "disks"
    assert_audit_passes(node)
