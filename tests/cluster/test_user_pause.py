"""A paused job that restarts on another node waits there for `maxwell resume`."""

import pytest

from cluster.nodes import cluster, set_draining
from support.program import await_true


@pytest.mark.slow
def test_paused_module_does_not_run_after_a_drain(tmp_path):
    with cluster(tmp_path, "a", "b") as members:
        job = members[0].client.submit("samples:spin.wasm", funds="1 kJ", restart="lost")
        source = job.pause().node
        (target,) = {"a", "b"} - {source}
        set_draining(members, source, on=True)
        await_true("the job has moved", lambda: (now := job.info()).node == target and now.paused)
        assert (job.info().state, job.info().paused_by_user) == ("pending", True)
        job.resume()
        await_true("the job runs", lambda: job.info().energy_uj)
        job.kill()


@pytest.mark.slow
def test_queued_job_is_paused_and_resumed_through_any_node(tmp_path):
    with cluster(tmp_path, "a", "b") as members:
        for member in members:
            busy = member.client.submit("samples:spin.wasm", funds="2 kJ")
            await_true("a core is taken", lambda busy=busy: busy.info().energy_uj)
        job = members[0].client.submit("samples:hello.wasm", name="job")
        await_true("it is queued", lambda: "waiting for an available node" in job.why())
        remote = members[1].client.process("job")
        assert job.pause().paused_by_user
        assert not remote.resume().paused
        assert remote.pause().paused
        assert "maxwell resume" in remote.why()
        busy.kill()
        await_true("a node has taken the job", lambda: job.info().pid)
        assert (job.info().state, job.info().paused_by_user) == ("pending", True)
        job.resume()
        assert job.wait().outcome == "finished"
