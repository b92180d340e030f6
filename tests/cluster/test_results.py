"""Results arrive, or the job says that they did not. Uses real nodes and a NATS server."""

import os
import re
import shutil
import signal
import tarfile
from contextlib import closing

import pytest

from cluster.nodes import cluster, placing_on, set_draining
from daemon.test_backups import call
from daemon.test_disk_failures import fill, small
from maxwell.cluster.jobs.attempt_journal import AttemptJournal
from maxwell.cluster.node_api_models import remove
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.daemon.storage.uploads import BYTES_MAX
from support.program import await_true

__all__ = ["small"]


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/input").write_bytes(bytes(1 << 20))
    return tmp_path / "work"


def stored(node):
    return {path.name for path in node.state.glob("uploads/" + "?" * 64)}


def after(gate, script):
    return ["sh", "-c", f"until test -e {gate}; do sleep 0.1; done; {script}"]


def kept_names(node, status):
    """Lists the archive that a job's warnings point to."""
    (path,) = re.findall(rf"node {node.name} .*STATE/(\S+)", "\n".join(status.warnings))
    with tarfile.open(node.state / path) as archive:
        return archive.getnames()


@pytest.mark.extended
def test_batch_leaves_only_its_input_on_each_node(tmp_path, work):
    with cluster(tmp_path, "a", "b") as (a, b):
        argv = ["sh", "-c", "echo > out$MAXWELL_INDEX"]
        batch = a.client.submit(argv, cwd=work, carry=True, count=6, parallel=3)
        assert stored(a) & stored(b), "the input has a replica when the submission returns"
        assert batch.wait().batch.succeeded == len(list(work.glob("out*"))) == 6
        await_true("the archives are deleted", lambda: len(stored(a) | stored(b)) == 1)


@pytest.mark.slow
def test_results_that_do_not_fit_fail_the_batch_and_are_kept(tmp_path, work):
    with cluster(tmp_path, "a", "b") as (a, b):
        filler = a.state / "uploads" / ("0" * 64) / "data"
        filler.parent.mkdir(parents=True)
        filler.touch()
        os.truncate(filler, BYTES_MAX - (3 << 19))
        set_draining([a, b], "a", on=True)
        options = ["--node", a.state, "--workdir", work, "--name", "j", "--count", "2"]
        done = call("submit", "--wait", "--carry", *options, "--", "cp", "input", "out")
        assert done.returncode
        assert a.client.process("j").info().batch.failed == 2
        for node in (a, b):
            status = node.client.process("j-1").wait()
            assert status.cause == node.client.process("j-1").info().cause == "results_missing"
            assert "quota" in node.client.process("j-1").why()
        assert kept_names(b, status) == ["./out", "."]


@pytest.mark.slow
@pytest.mark.parametrize("then", ["returns", "removed"])
def test_results_wait_on_two_nodes_for_the_submitted_directory(tmp_path, work, then):
    with cluster(tmp_path, "a", "b", "c") as (a, b, c):
        set_draining([a, b, c], "a", "b", on=True)
        b.client.open_account("lab", funds="10kJ")
        argv = after(tmp_path / "gate", "echo > out$MAXWELL_INDEX")
        a.client.submit(argv, name="j", cwd=work, carry=True, account="lab", count=3, parallel=1)
        a.stop()
        (tmp_path / "gate").touch()
        assert b.client.process("j").wait().batch.failed == 3
        job = b.client.process("j-3")
        assert (job.wait().cause, job.info().cause) == ("results_missing",) * 2
        assert kept_names(b, job.info()) == kept_names(c, job.info()) == ["./out3", "."]
        c.stop()
        shutil.rmtree(c.state)
        if then == "returns":
            a.start()
            await_true("they are delivered", lambda: len(list(work.glob("out*"))) == 3)
            await_true("the job has succeeded", lambda: job.info().cause == "exited")
            await_true("the archives are deleted", lambda: len(stored(a) | stored(b)) == 1)
        else:
            b.client.ask(remove("a"))
            await_true("delivery is abandoned", lambda: "removed" in job.info().reason)
            assert kept_names(b, job.info()) == ["./out3", "."]


@pytest.mark.slow
def test_input_is_copied_again_when_its_replica_is_lost(tmp_path, work):
    with cluster(tmp_path, "a", "b", "c") as (a, b, c):
        set_draining([a, b, c], "a", "b", "c", on=True)
        a.client.submit(["cp", "input", "out"], name="j", cwd=work, carry=True)
        assert (stored(b), stored(c)) == (stored(a), set())
        b.stop()
        await_true("c has a replica", lambda: stored(c) == stored(a))
        a.kill()
        shutil.rmtree(a.state / "uploads")
        set_draining([c], "c", on=False)
        assert kept_names(c, c.client.process("j").wait()) == ["./out", "."]


@pytest.mark.slow
def test_superseded_attempt_has_a_lower_token_and_delivers_nothing(tmp_path, work):
    with cluster(tmp_path, "a", "b") as (a, b):
        wait = after(tmp_path / "gate", "true")[-1]
        script = f"echo $MAXWELL_FENCE | tee -a out > {tmp_path}/ran$MAXWELL_FENCE; {wait}"
        with placing_on(b, [a, b]):
            job = a.client.submit(["sh", "-c", script], cwd=work, carry=True, restart="lost")
            await_true("it runs on b", (tmp_path / "ran1").exists)
        b.signal_all(signal.SIGSTOP)
        try:
            await_true("it runs on a", (tmp_path / "ran2").exists)
        finally:
            (tmp_path / "gate").touch()
            b.signal_all(signal.SIGCONT)
        assert job.wait().cause == "exited"
        await_true("b has cleaned up", lambda: not list(b.state.glob("jobs/*.1")))
    assert [path.read_text() for path in work.glob("out*")] == ["2\n"]


@pytest.mark.slow
def test_full_disk_and_a_crash_start_no_attempt_twice(tmp_path, small):
    runs, empty = tmp_path / "runs", tmp_path / "empty"
    empty.mkdir()
    with LocalServer(tmp_path / "nats") as nats, cluster(small, "a", url=nats.url) as (a,):
        argv = ["sh", "-c", f"echo $MAXWELL_INDEX >> {runs}"]
        a.client.submit(argv, name="j", cwd=empty, carry=True, count=40, parallel=4)
        await_true("jobs run", runs.exists)
        fill(small / "filler")
        await_true("a commit fails", lambda: "full" in a.state.with_suffix(".log").read_text())
        a.kill()
        (small / "filler").unlink()
        a.start()
        a.await_joined()
        progress = a.client.process("j").wait().batch
    indexes = runs.read_text().split()
    assert len(indexes) == len(set(indexes)) >= progress.succeeded > 0


def test_journal_remembers_attempts_that_have_exited(tmp_path):
    with closing(AttemptJournal(tmp_path / "journal")) as journal:
        journal.record_start("j", "id", 1)
        journal.record_exit("j")
        journal.record_start("j", "id", 2, earlier_pid=7)
    for _ in range(2):
        with closing(AttemptJournal(tmp_path / "journal")) as journal:
            assert [journal.earlier_pid("id", fence) for fence in (1, 2, 3)] == [0, 7, None]
            assert journal.active == {"j": ("id", 2)}
