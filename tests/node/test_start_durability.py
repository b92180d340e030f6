"""No job runs before its start is committed.

A locked database fails commits as a full disk does (MX2007), but at an exact moment.
"""

import os
import signal

import pytest

from maxwell.errors import MaxwellError
from support.node.daemon_process import DaemonProcess
from support.node.unwritable_database import let_jobs_run, unwritable
from support.program import await_true


def test_submitted_job_waits_for_the_commit(tmp_path):
    ran = tmp_path / "ran"
    with DaemonProcess(tmp_path / "node") as node:
        node.client.open_account("commits-pending-changes")
        with unwritable(node):
            with pytest.raises(MaxwellError, match="will take effect"):
                node.client.submit(["sh", "-c", f"echo once >> {ran}"], name="job")
            job = node.client.process("job")
            await_true("it waits or runs", lambda: ran.exists() or "state database" in job.why())
            assert not ran.exists()
        assert node.client.process("job").wait().exit_code == 0
    assert ran.read_text() == "once\n"


CRASH_BEFORE_REAPING = """
import os, sys
if "up" in sys.orig_argv:
    from maxwell.engine.engine import Engine
    poll = Engine.poll_subsystems

    def commit_as_a_paid_call_does(engine):
        poll(engine)
        if engine.processes.unreaped and engine.commit():
            os._exit(1)

    Engine.poll_subsystems = commit_as_a_paid_call_does
"""


@pytest.mark.slow
def test_exit_that_is_committed_before_it_is_reaped_is_final(tmp_path, monkeypatch):
    ran = tmp_path / "ran"
    (tmp_path / "sitecustomize.py").write_text(CRASH_BEFORE_REAPING)
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        with DaemonProcess(tmp_path / "node") as node:
            node.client.submit(["sh", "-c", f"echo once >> {ran}"], name="job")
            assert node.wait() == 1
    with DaemonProcess(tmp_path / "node") as node:
        assert node.client.process("job").wait().exit_code == 0
    assert ran.read_text() == "once\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "crashes",
    [True, False],
)
def test_batch_jobs_and_restarts_wait_for_the_commit(tmp_path, crashes):
    ran, go = tmp_path / "ran", tmp_path / "go"
    ran.touch()
    block = f"until [ -e {go} ]; do sleep 0.02; done"
    member = f"echo $MAXWELL_INDEX >> {ran}; {block}"
    retried = f"[ -e {go} ] && echo second >> {ran} && exit; echo first >> {ran}; {block}; exit 1"

    def runs():
        return sorted(ran.read_text().split())

    def finish(node):
        assert node.client.process("batch").wait().batch.succeeded == 3 - crashes
        await_true("the retry has run", lambda: "second" in runs())
        assert runs() == ["1", "2", "3", "first", "second"]

    with DaemonProcess(tmp_path / "node") as node:
        node.client.submit(["sh", "-c", member], name="batch", count=3, parallel=1, funds="100 J")
        node.client.submit(["sh", "-c", retried], restart="on-failure", funds="100 J")
        await_true("both jobs run", lambda: runs() == ["1", "first"])
        with unwritable(node):
            go.touch()
            let_jobs_run(node)
            assert runs() == ["1", "first"]
            if crashes:
                os.kill(node.pid, signal.SIGKILL)
                node.wait()
        if not crashes:
            finish(node)
    if crashes:
        with DaemonProcess(tmp_path / "node") as node:
            finish(node)
