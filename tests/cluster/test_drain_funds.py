"""`why` explains a migration that waits for funds."""

import pytest

from cluster.nodes import cluster, placing_on
from maxwell.api.models import NewGrant
from support.program import await_true
from support.program import maxwell as cli

pytestmark = [pytest.mark.native, pytest.mark.extended]


def test_drained_job_reports_missing_funds_and_moves_once_funded(tmp_path):
    work = tmp_path / "work"
    work.mkdir()
    with cluster(tmp_path, "a", "b", options=("--budget", "1kJ")) as (a, b):
        # This leaves enough for the first attempt, but not for the next one.
        withheld = a.client.make_grant(NewGrant(energy="850 J")).grant
        with placing_on(a, [a, b]):
            job = a.client.submit(
                ["sleep", "600"], name="job", funds="100 J", restart="lost", carry=True, cwd=work
            )
            await_true("the job has started", lambda: job.info().pid)
        assert job.info().node == "a"
        assert "reserve" not in job.why()
        assert cli("node", "drain", "a", "--node", str(a.state), cwd=tmp_path).code == 0
        note = "waiting for account 'default' on node a to have 100 J"
        for member in (a, b):
            await_true("why explains", lambda m=member: note in m.client.process("job").why())
        assert b.client.process("job").why().count(note) == 1

        a.client.revoke_grant(withheld.id)
        await_true("the job has moved", lambda: job.info().node == "b")
        assert note not in job.why()
        job.kill()
