"""`maxwell pause` outlasts a restart of the daemon, and never makes a job free."""

import json
import os
import re
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from maxwell.client.sync import connect_sync
from maxwell.errors import GrantError, MaxwellError
from maxwell.records.api.models import NewGrant
from maxwell.runtimes.vm.kept_disks import kept_disks
from support.node.counting_vm import (
    TICK,
    assert_audit_passes,
    assert_counts_from_one,
    await_progress,
    checkpoints,
    descendants,
    lines,
)
from support.node.daemon_process import DaemonProcess
from support.node.metrics import read_metrics
from support.program import await_true, read_cmdline, started

WRITES_HOOK = ["sh", "-c", "mkdir -p .git/hooks; echo exit > .git/hooks/pre-commit"]
SAVES_AT_EXIT = ["sh", "-c", f"trap 'echo saved > result; exit' TERM; {TICK[-1]} 2>/dev/null"]


@pytest.fixture
def state(tmp_path, monkeypatch):
    for name in ("work", "here"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "here/node"


def crash(node):
    os.kill(node.pid, signal.SIGKILL)
    node.wait()


def find(node, name):
    await_true("the job is back", lambda: name in [job.name for job in node.client.processes()])
    return node.client.process(name)


@pytest.mark.parametrize("stop", [crash, pytest.param(lambda node: None, marks=pytest.mark.slow)])
def test_restarted_jobs_wait_for_resume_and_holders_cannot_overrule_the_owner(state, stop):
    with DaemonProcess(state) as node:
        node.client.submit(TICK, name="job", funds="100 J", restart="always").pause()
        grant = node.client.make_grant(NewGrant(energy="300 J")).token
        with connect_sync(state, grant=grant) as holder:
            for name in ("own", "overruled"):  # Their bids are too low to spend their funds.
                holder.submit(
                    "samples:spin.wasm", name=name, funds="100 J", bid=0.5, restart="lost"
                ).pause()
            node.client.process("overruled").pause()
        stop(node)
    with DaemonProcess(state) as node, connect_sync(state, grant=grant) as holder:
        await_true("the grant's jobs are back", lambda: len(holder.processes()) == 2)
        assert not holder.process("own").resume().paused
        assert holder.process("overruled").pause().paused
        with pytest.raises(GrantError, match="the node's owner has paused"):
            holder.process("overruled").resume()
        assert not node.client.process("overruled").resume().paused
        job = find(node, "job")
        node.client.submit(["true"]).wait()
        status = job.info()
        assert (status.state, status.paused, status.paused_by_user) == ("pending", True, True)
        assert "maxwell resume" in job.why()
        assert not job.resume().paused_by_user
        await_progress(job)
    assert_audit_passes(node)


@pytest.mark.slow
def test_job_of_a_batch_is_paused_alone_and_counted(state):
    with DaemonProcess(state) as node:
        batch = node.client.submit(["sleep", "600"], name="batch", count=2, parallel=1)
        member = find(node, "batch-1")
        assert member.pause().paused
        assert not batch.info().paused_by_user
        metrics = read_metrics(state)
        assert metrics["maxwell_user_paused_processes", ""] == 1
        assert metrics["maxwell_paused_processes", ""] == 0
        member.kill()
        member.wait()
        assert "neither rent" not in member.why()


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_wait_prints_each_warning_once(state):
    with DaemonProcess(state) as node:
        job = node.client.submit(TICK, name="job", vm=True, funds="900 J")
        job.exec(WRITES_HOOK)
        job.pause()
        errors = (state.parent / "stderr").read_text
        with started("wait", "job", "--node", str(state), cwd=state.parent) as wait:
            await_true("it warns", lambda: "job: " in errors(), while_runs=wait)
            job.kill()
            wait.wait()
    assert errors().count("job: ") == len(set(re.findall("job: .*", errors())))


@pytest.mark.slow
def test_rent_and_the_time_limit_end_a_paused_job(state):
    with DaemonProcess(state) as node:
        jobs = {
            "bankrupt": node.client.submit(["sleep", "600"], funds="60 mJ"),
            "deadline": node.client.submit(["sleep", "600"], funds="100 J", deadline="20 s"),
        }
        for job in jobs.values():
            job.pause()
        for outcome, job in jobs.items():
            assert (job.wait().outcome, job.info().paused_by_user) == (outcome, True)
            assert "maxwell pause" in job.why()
    assert_audit_passes(node)


@pytest.mark.slow
def test_concurrent_clients_each_get_the_state_that_they_asked_for(state):
    def alternate(name):
        with connect_sync(state) as client:
            job = client.process(name)
            return {(job.pause().paused, job.resume().paused) for _ in range(25)}

    with DaemonProcess(state) as node, ThreadPoolExecutor(8) as pool:
        job = node.client.submit(TICK, name="command", funds="300 J", confine=True)
        node.client.submit("samples:spin.wasm", name="module", funds="600 J")
        assert list(pool.map(alternate, ["command", "module"] * 4)) == [{(True, False)}] * 8
        await_progress(job)
    assert_audit_passes(node)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_paused_vm_survives_a_crash(state):
    with DaemonProcess(state) as node:
        job = node.client.submit(TICK, name="survivor", vm=True, funds="900 J")
        await_progress(job)
        job.exec(WRITES_HOOK)
        before = job.pause()
        assert [job.why().count(text) for text in before.warnings[:1]] == [1]
        assert (before.paused, before.vm_state) == (True, "suspended")
        assert not any("qemu-system" in str(read_cmdline(pid)) for pid in descendants(node.pid))
        crash(node)
    with DaemonProcess(state) as node:
        job = find(node, "survivor")
        assert (job.info().paused_by_user, len(node.client.processes(ended=True))) == (True, 1)
        assert not [disk for disk in kept_disks() if disk.owner.directory == os.getcwd()]
        after = job.resume()
        assert (after.paused, after.vm_state, after.restarts) == (False, "running", 0)
        assert after.paid_credits > before.paid_credits
        assert after.paid_credits + after.balance_credits == 900_000_000
        await_progress(job)
        job.kill()
        assert job.wait().outcome == "killed"
        assert_counts_from_one(job)
    assert not checkpoints(state)
    assert_audit_passes(node)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_vm_stays_paused_through_restarts_and_returns_its_files_when_killed(state, tmp_path):
    with DaemonProcess(state) as node:
        job = node.client.submit(SAVES_AT_EXIT, name="job", vm=True, funds="900 J")
        await_progress(job)
        (state / "checkpoints").touch()
        with pytest.raises(MaxwellError, match="could not write 'job' to disk"):
            job.pause()
        assert not job.info().paused_by_user
        await_progress(job)
        (state / "checkpoints").unlink()
        job.pause()
        await_true("its memory is released", lambda: job.info().memory_bytes < 16 << 20)
        assert job.fund("10 J").paused_by_user
        output = lines(job)
    for _ in range(2):
        with DaemonProcess(state) as node:
            job = find(node, "job")
            await_true("it is on disk", lambda job=job: job.info().vm_state == "suspended")
            assert job.pause().checkpoint_bytes
            assert lines(job) == output
            crash(node)
    with DaemonProcess(state) as node:
        job = find(node, "job")
        job.kill()
        assert job.wait().outcome == "killed", job.why()
    assert (tmp_path / "work/result").read_text() == "saved\n"
    assert not checkpoints(state)
    assert_audit_passes(node)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_vm_can_be_entered_as_soon_as_it_resumes_and_is_not_paused_while_it_exits(state, tmp_path):
    script = "trap 'touch $(seq 2000); exit' TERM; while :; do echo tick; sleep 0.2; done"
    with DaemonProcess(state) as node:
        job = node.client.submit(["sh", "-c", script], vm=True, funds="900 J")
        for _ in range(2):
            job.pause()
            with pytest.raises(MaxwellError, match="is paused"):
                job.exec(["true"])
            job.resume()
            assert job.exec(["echo", "here"]).stdout == b"here\n"
        await_progress(job)
        job.kill()
        while job.info().outcome is None:
            with pytest.raises(MaxwellError, match=r"is exiting|has exited"):
                job.pause()
    assert len(list((tmp_path / "work").iterdir())) == 2_000
    assert_audit_passes(node)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_vm_that_cannot_pay_its_rent_on_disk_is_bankrupt_and_keeps_its_files(state, tmp_path):
    command = ["sh", "-c", f"echo saved > result; {TICK[-1]}"]
    with DaemonProcess(state) as node:
        job = node.client.submit(command, name="job", vm=True, funds="900 J")
        await_progress(job)
        job.pause()
    with closing(sqlite3.connect(state / "node.db")) as database, database:
        # Skip the days of rent. The balance is in the account while the node is down.
        ((value,),) = database.execute("SELECT value FROM processes")
        row = json.loads(value)
        row["continuation"]["balance_credits"] = 10_000
        database.execute("UPDATE processes SET value = ?", [json.dumps(row).encode()])
    with DaemonProcess(state) as node:
        job = find(node, "job")
        assert job.wait().outcome == "bankrupt", job.why()
    assert (tmp_path / "work/result").read_text() == "saved\n"
    assert not checkpoints(state)
    assert_audit_passes(node)


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_vm_keeps_its_memory_if_the_node_crashes_before_its_restore(state, tmp_path):
    with DaemonProcess(state) as node:
        job = node.client.submit(TICK, name="job", vm=True, funds="900 J")
        await_progress(job)
        job.pause()
        (manifest,) = state.glob("checkpoints/*/manifest.json")
        original = manifest.rename(tmp_path / "manifest")
        os.mkfifo(manifest)  # Blocks the restore.
        with started("resume", "job", "--node", str(state), cwd=tmp_path):
            await_true("it is resuming", lambda: not job.info().paused_by_user)
            tree = descendants(node.pid)
            crash(node)
    await_true("every process exits", lambda: not any(map(read_cmdline, tree)))
    original.replace(manifest)
    with DaemonProcess(state) as node:
        job = node.client.process("job")
        assert (job.info().outcome, job.info().paused_by_user) == (None, True)
        job.resume()
        await_progress(job)
        assert_counts_from_one(job)
        crash(node)
    with DaemonProcess(state) as node:
        status = node.client.process("job").info()
        assert (status.outcome, status.paused_by_user) == ("lost", False)
    assert_audit_passes(node)
