"""A cluster judges a job on the node that accepted it. `node/test_judge.py` has the rules."""

import pytest

from maxwell import connect_sync
from support.conformance.deployment import deploy


@pytest.mark.tier("test")
def test_cluster_judges_each_task(tmp_path):
    with deploy("cluster", tmp_path) as cluster, connect_sync(cluster.home.state) as node:
        batch = node.submit(["echo", "{task}"], tasks=["1", "2"], judge="grep 2", cwd=tmp_path)
        assert batch.wait().results == 1
        assert [task.result.cause for task in batch.tasks()] == ["wrong_answer", ""]
