"""Results arrive, or the job says that they did not. Uses real nodes and a NATS server."""

import os
import re
import tarfile
from contextlib import closing

import pytest

from cluster.nodes import cluster, set_draining
from daemon.test_backups import call
from daemon.test_disk_failures import fill, small
from maxwell.cluster.jobs.attempt_journal import AttemptJournal
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.daemon.storage.uploads import BYTES_MAX
from support.program import await_true

__all__ = ["small"]


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/input").write_bytes(bytes(1 << 20))
    return tmp_path / "work"


def kept_names(node, status):
    """Lists the archive that a job's warnings point to."""
    (path,) = re.findall(rf"node {node.name} .*STATE/(\S+)", "\n".join(status.warnings))
    with tarfile.open(node.state / path) as archive:
        return archive.getnames()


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
