"""Retries combined with batches, grants, pausing and daemon shutdown."""

import signal

import pytest

import maxwell
from conformance.deployment import deploy
from maxwell.api.models import NewGrant
from support.program import await_true

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def node():
    with maxwell.local_node(cells=1, power="1000 W") as client:
        yield client


def connect_with_grant(node, energy):
    made = node.make_grant(NewGrant(energy=energy))
    return made.grant.id, maxwell.connect_sync(node.info().state, grant=made.token)


def test_queued_job_does_not_take_the_funds_of_a_retry(node, tmp_path):
    node.open_account("one-job", funds="150 J")
    script = "echo $MAXWELL_INDEX >> log; mkdir failed && exit 1; sleep 0.4"
    terms = {"account": "one-job", "funds": "100 J", "restart": "on-failure", "cwd": tmp_path}
    assert node.submit(["sh", "-c", script], count=2, **terms).wait().batch.succeeded == 2
    assert (tmp_path / "log").read_text().split() == ["1", "1", "2"]


def test_retry_waits_for_a_refund_from_its_batch(node, tmp_path):
    node.open_account("two-jobs", funds="200 J")
    script = "mkdir failed && exit 1; sleep 0.5"
    terms = {"account": "two-jobs", "funds": "100 J", "restart": "on-failure", "cwd": tmp_path}
    assert node.submit(["sh", "-c", script], count=2, **terms).wait().batch.succeeded == 2


@pytest.mark.parametrize("terms", [{}, {"count": 2}], ids=["job", "batch"])
def test_default_funds_of_a_retry_fit_a_small_grant(node, tmp_path, terms):
    with connect_with_grant(node, "5 J")[1] as holder:
        command = ["sh", "-c", "! mkdir failed"]
        status = holder.submit(command, restart="on-failure", cwd=tmp_path, **terms).wait()
    assert (status.outcome, status.exit_code) == ("finished", 0)


def test_job_runs_when_its_grant_is_smaller_than_its_pause_reserve(node):
    with connect_with_grant(node, "3 J")[1] as holder:
        job = holder.submit("samples:hello.wasm", on_broke="pause", pause_reserve="4 J")
        await_true("the job exits or pauses", lambda: job.info().outcome or job.info().paused)
        assert job.info().outcome == "finished"


def test_revocation_gives_every_batch_job_its_grace_period(node, tmp_path):
    script = """[ $MAXWELL_INDEX = 1 ] && trap 'sleep 0.5; touch saved; exit' TERM
    sleep 600 & touch ready-$MAXWELL_INDEX; wait"""
    grant_id, holder = connect_with_grant(node, "100 J")
    with holder:
        batch = holder.submit(["sh", "-c", script], count=3, parallel=2, cwd=tmp_path)
        await_true("both jobs run", lambda: len(list(tmp_path.glob("ready-*"))) == 2)
        node.revoke_grant(grant_id)
        assert batch.wait().outcome == "killed"
    assert (tmp_path / "saved").exists()


def test_shutdown_during_the_grace_period_does_not_undo_a_kill(tmp_path_factory, tmp_path):
    command = ["sh", "-c", "trap '' TERM; touch ready; sleep 600"]
    with (
        deploy("node", tmp_path_factory.mktemp("node")) as deployment,
        maxwell.connect_sync(deployment.home.state) as client,
    ):
        job = client.submit(command, restart="on-failure", cwd=tmp_path)
        await_true("the job runs", (tmp_path / "ready").exists)
        job.kill()
        deployment.home.restart(signal.SIGTERM)
        assert (job.info().outcome, job.info().restarts) == ("killed", 0)
