"""Cluster jobs run once despite an unwritable database, and their logs outlive their rows."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell import connect_sync
from maxwell.errors import NodeError
from maxwell.records.api.models import NewGrant
from support.cluster.nodes import cluster, placing_on
from support.node.unwritable_database import let_jobs_run, unwritable
from support.program import await_true

pytestmark = pytest.mark.slow
HELLO = "samples:hello.wasm"


def test_attempt_whose_start_cannot_be_committed_runs_once(tmp_path):
    ran, work = tmp_path / "ran", tmp_path / "work"
    work.mkdir()
    with cluster(tmp_path, "a", "b") as members, ThreadPoolExecutor() as pool:
        a, b = members
        with unwritable(b):
            with placing_on(b, members):
                command = ["sh", "-c", f"echo once >> {ran}"]
                job = pool.submit(a.client.submit, command, name="job", carry=True, cwd=work)
                await_true("b fails to commit", lambda: "locked" in b._log.read_text())
                let_jobs_run(b)
                assert not ran.exists()
            for _ in range(4):
                let_jobs_run(b)
        assert job.result().wait().exit_code == 0
        let_jobs_run(b)
        assert ran.read_text() == "once\n"


def test_job_is_readable_through_any_node_after_its_row_is_pruned(tmp_path):
    (work := tmp_path / "work").mkdir()
    with cluster(tmp_path, "a", "b", options=("--power", "1000W")) as members:
        a, b = members
        token = b.client.make_grant(NewGrant(energy="50 J")).token
        with connect_sync(b.state, grant=token) as holder:
            output = holder.submit(HELLO, name="hers").communicate()[0]
        with placing_on(b, members):
            command = ["sh", "-c", "echo answer; exit 3"]
            a.client.submit(command, name="nightly", carry=True, cwd=work).wait()
            a.client.submit(HELLO, count=1_100, parallel=32, funds="1 J").wait()
        await_true(
            "the job is no longer listed",
            lambda: "nightly" not in {p.name for p in a.client.processes(ended=True)},
        )
        for member in members:
            job = member.client.process("nightly")
            assert (job.communicate()[0], job.wait().exit_code) == (b"answer\n", 3)
            assert "(exit 3)" in job.why()
            with connect_sync(member.state, grant=token) as holder:
                assert holder.process("hers").communicate()[0] == output
                with pytest.raises(NodeError, match="not found"):
                    holder.process("nightly").info()
