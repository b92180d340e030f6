"""VMs survive a clean restart of the daemon, on real QEMU under emulation."""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path

import pytest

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
from support.program import await_true, read_cmdline, started
from support.scripted.constant_usage import ConstantUsage

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("vm_environment")]

COUNT = "i=0; while :; do j=0; while [ $((j += 1)) -lt 100 ]; do :; done; echo $((i += 1)); done"
PAUSES_SOON = {"funds": "100 J", "pause_reserve": "85 J", "on_broke": "pause"}
"""The reserve can pay for a start and a snapshot on a slow processor."""
AGENT = """
import json, os, socket, time
host, _, path = os.environ["OPENAI_BASE_URL"].removeprefix("http://").partition("/")
body = json.dumps({"model": "gpt-4o-mini", "max_completion_tokens": 500,
                   "messages": [{"role": "user", "content": "2+2?"}]})
def call():
    with socket.create_connection(tuple(host.split(":"))) as connection:
        connection.sendall(
            f"POST /{path}/chat/completions HTTP/1.1\\r\\nHost: {host}\\r\\n"
            f"Authorization: Bearer {os.environ['OPENAI_API_KEY']}\\r\\nConnection: close\\r\\n"
            f"Content-Length: {len(body)}\\r\\n\\r\\n{body}".encode())
        print(connection.makefile().read().split()[1], flush=True)
call()
print("waiting", flush=True)
while not os.path.exists("/tmp/restarted"):
    time.sleep(0.2)
call()
"""


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "work").mkdir()
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "here/node"


@pytest.mark.tier("ci")
def test_vm_continues_after_a_restart_with_one_log_and_one_bill(state: Path) -> None:
    with DaemonProcess(state) as node:
        job = node.client.submit(TICK, name="job", vm=True, funds="200 J")
        await_progress(job)
        before = job.info()
    assert node.returncode == 0
    assert len(checkpoints(state)) == 1
    with DaemonProcess(state) as node:
        job = node.client.process("job")
        await_progress(job)
        assert [p.name for p in node.client.processes(ended=True)] == ["job"]
        after = job.info()
        assert (after.restarts, after.submitted_at) == (0, before.submitted_at)
        assert after.paid_credits > before.paid_credits
        assert after.paid_credits + after.balance_credits == 200_000_000
        job.kill()
        final = job.wait()
        assert final.paid_credits == final.used_uj >= after.paid_credits
        assert_counts_from_one(job)
    assert not checkpoints(state)
    assert_audit_passes(node)


def test_paused_and_outbid_vms_survive_two_restarts(state: Path) -> None:
    with DaemonProcess(state) as node:
        submit = node.client.submit
        paused = submit(["sh", "-c", COUNT], name="paused", vm=True, **PAUSES_SOON)
        await_true("the VM is on disk", lambda: paused.info().vm_state == "suspended")
        assert "on disk" in paused.why()
        outbid = submit(TICK, name="outbid", vm=True, funds="200 J")
        await_progress(outbid)
        outbid.bid(0.5)
        output = lines(paused)
    with DaemonProcess(state) as node:
        paused = node.client.process("paused")
        await_true("the VM is paused", lambda: paused.info().paused)
        assert (paused.info().vm_state, lines(paused)) == ("suspended", output)
    with DaemonProcess(state) as node:
        paused, outbid = map(node.client.process, ("paused", "outbid"))
        paused.fund("100 J")
        outbid.bid(2)
        for job in (outbid, paused):
            await_progress(job)
            job.kill()
            job.wait()
            assert_counts_from_one(job)
    assert not checkpoints(state)
    assert_audit_passes(node)


def test_vm_with_top_ups_resumes_when_its_account_is_funded(state: Path) -> None:
    with DaemonProcess(state) as node:
        node.client.open_account("lab", funds="100 J")
        keys = {"account": "lab", "top_up": True, **PAUSES_SOON}
        job = node.client.submit(["sh", "-c", COUNT], name="job", vm=True, **keys)
        await_true("the VM is on disk", lambda: job.info().vm_state == "suspended")
        node.client.fund_account("lab", "100 J")
        await_progress(job)
        job.kill()
        job.wait()
        assert_counts_from_one(job)


def test_model_calls_work_after_a_restart(state: Path) -> None:
    command = ["python3", "-c", AGENT]
    with ConstantUsage() as provider:
        with DaemonProcess(state) as node:
            job = node.client.submit(
                command, name="job", vm=True, funds="200 J", env=provider.environ
            )
            await_true("the first call returns", lambda: job.info().outcome or lines(job)[1:])
        with DaemonProcess(state, "--budget", "10kJ") as node:
            job = node.client.process("job")
            job.exec_detached(["touch", "/tmp/restarted"])
            assert sum(model.calls for model in job.wait().models) == 2
            assert lines(job) == ["200", "waiting", "200"]


def test_unusable_checkpoint_falls_back_to_the_restart_policy(state: Path) -> None:
    with DaemonProcess(state) as node:
        for policy in ("never", "lost"):
            job = node.client.submit(TICK, name=policy, restart=policy, vm=True, funds="200 J")
            await_progress(job)
    corrupt, incompatible = checkpoints(state)
    files = json.loads((corrupt / "manifest.json").read_text())["files"]  # Drives have no digest.
    with (corrupt / max(files, key=lambda name: files[name]["size_bytes"])).open("r+b") as file:
        file.seek(4_096)
        file.write(b"damage")
    manifest = json.loads((incompatible / "manifest.json").read_text())
    manifest["machine"]["backend"]["cpu"] = "another processor"
    (incompatible / "manifest.json").write_text(json.dumps(manifest))
    with DaemonProcess(state) as node:
        never, lost = map(node.client.process, ("never", "lost"))
        assert never.wait().outcome == "lost"
        await_true("the job restarts", lambda: lost.info().restarts == 1)
        await_progress(lost)
        codes = [re.findall(r"MX21\d\d", job.why()) for job in (never, lost)]
        assert sorted(codes) == [["MX2105"], ["MX2106"]]
        lost.kill()
        lost.wait()
    assert not checkpoints(state)
    assert_audit_passes(node)


def test_vm_that_cannot_be_written_follows_its_restart_policy(state: Path) -> None:
    with DaemonProcess(state) as node:
        await_progress(node.client.submit(TICK, name="job", vm=True, funds="200 J"))
        (state / "checkpoints").touch()
    with DaemonProcess(state) as node:
        job = node.client.process("job")
        assert job.info().cause == "node_shutdown"
        assert "could not write 'job' to disk" in job.why()


def test_sigkill_of_a_standalone_run_leaves_no_vm(state: Path) -> None:
    with started("run", "--vm", "--budget", "100J", "--", *TICK, cwd=state.parent) as run:
        await_true("the VM runs", (state.parent / "stdout").read_bytes, while_runs=run)
        tree = descendants(run.pid)
        assert any(b"qemu" in read_cmdline(pid) for pid in tree)
    await_true("every process exits", lambda: not any(map(read_cmdline, tree)))


def test_crash_leaves_no_vm_and_no_checkpoint(state: Path) -> None:
    with DaemonProcess(state) as node:
        submit = node.client.submit
        paused = submit(["sh", "-c", COUNT], name="paused", vm=True, **PAUSES_SOON)
        await_true("the VM is on disk", lambda: paused.info().vm_state == "suspended")
        await_progress(submit(TICK, name="job", restart="lost", vm=True, funds="200 J"))
        tree = descendants(node.pid)
        assert any(b"qemu" in read_cmdline(pid) for pid in tree)
        os.kill(node.pid, signal.SIGKILL)
        await_true("every process exits", lambda: not any(map(read_cmdline, tree)))
    with DaemonProcess(state) as node:
        assert not checkpoints(state)
        assert node.client.process("paused").info().outcome == "lost"
        await_true("the job restarts", lambda: any(p.restarts for p in node.client.processes()))
        job = node.client.process("job")
        job.kill()
        job.wait()
    assert_audit_passes(node)
