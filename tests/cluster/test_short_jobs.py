"""A job is not rerun if its node crashes before marking it as running."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.nodes import cluster


@pytest.mark.slow
def test_a_job_of_a_node_that_dies_at_once_is_not_run_again(tmp_path: Path) -> None:
    with cluster(tmp_path, "a") as (a,):
        job = a.client.submit("samples:sleeper.wasm", args=["1000"])
        a.kill()
        a.start()
        a.await_joined()
        ending = a.client.process(job.name).wait()
        assert ending.outcome == "lost"
        lives = [p for p in a.client.processes(ended=True) if p.name == job.name]
        assert len(lives) == 1
