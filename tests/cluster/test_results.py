"""Results arrive, or the job says that they did not. Uses real nodes and a NATS server."""

import os
from contextlib import closing

import pytest

from maxwell.cluster.jobs.attempt_journal import AttemptJournal
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.node.storage.uploads import BYTES_MAX
from support.cluster.nodes import cluster, set_draining
from support.node.backed_up_daemon import call
from support.node.small_disk import fill, small
from support.program import await_true

__all__ = ["small"]


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/input").write_bytes(bytes(1 << 20))
    return tmp_path / "work"


@pytest.mark.slow
def test_results_need_no_room_in_the_upload_quota(tmp_path, work):
    with cluster(tmp_path, "a", "b") as (a, b):
        filler = a.state / "uploads" / ("0" * 64) / "data"
        filler.parent.mkdir(parents=True)
        filler.touch()
        os.truncate(filler, BYTES_MAX - (3 << 19))
        set_draining([a, b], "a", on=True)
        options = ["--node", a.state, "--workdir", work, "--name", "j", "--count", "2"]
        done = call("submit", "--wait", "--carry", *options, "--", "cp", "input", "out")
        assert not done.returncode, done.stderr
        a.client.process("j").download(tmp_path / "got")
    assert (work / "out").read_bytes() == (tmp_path / "got/out").read_bytes() == bytes(1 << 20)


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


@pytest.mark.slow
def test_survivor_downloads_every_attempt_and_overwrites_nothing(tmp_path, work):
    got, second = tmp_path / "got", tmp_path / "second"
    script = (
        f"ls {second}; s=$?; mkdir -p out; echo $s > out/$MAXWELL_INDEX; seq 9000 >&2; "
        "echo status $s; exit $s"
    )
    with cluster(tmp_path, "a", "b", "c") as (a, b, c):
        options = ["--node", a.state, "--workdir", work, "--name", "j", "--count", "3"]
        assert call("submit", "--wait", "--carry", *options, "--", "sh", "-c", script).returncode
        second.mkdir()
        assert not call("retry", "--wait", "--node", a.state, "j").returncode
        a.stop()
        (got / "out").mkdir(parents=True)
        (got / "out/1").write_text("mine")
        (got / "out/2").symlink_to(tmp_path / "outside")
        listings = []
        for node in (b, c):
            done = call("wait", "--node", node.state, "j", "--download", got)
            assert not done.returncode, done.stderr
            assert "out/1.j-1" in str(done.stderr)
            listings.append(sorted(got.rglob("*")))
        for options, status in (([], 0), (["--previous"], 2), (["--attempt", "1"], 2)):
            done = call("logs", "--node", c.state, "j-3", *options)
            assert f"status {status}" in str(done.stdout), done.stderr
    assert listings[0] == listings[1]
    assert not (tmp_path / "outside").exists()
    names = ("out/1", "out/1.j-1", "out/3", "out/3.j-3", "maxwell-logs/j-3.1.stdout")
    assert [(got / n).read_text() for n in names] == ["mine", "0\n", "0\n", "2\n", "status 2\n"]
    assert (got / "maxwell-logs/j-2.2.stderr").read_text().endswith("\n9000\n")
