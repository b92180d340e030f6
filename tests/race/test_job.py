"""The job of a trial on a real cluster."""

import pytest

import maxwell
from support.conformance.deployment import deploy


@pytest.mark.slow
def test_stopped_trial_keeps_its_node(tmp_path):
    with deploy("cluster", tmp_path) as deployment:
        result = maxwell.run_race(
            commands=["touch up; sleep 9999", "until [ -e up ]; do sleep 0.1; done; echo loss=1"],
            job={"cwd": tmp_path},
            budget="200 J",
            minimize=r"loss=(\S+)",
            target=1,
            node=deployment.worker.state,
        )
    assert (result.trials[1].state, result.trials[1].node) == ("stopped", "worker")
