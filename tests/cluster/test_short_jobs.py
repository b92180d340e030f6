"""A job is not rerun if its node crashes before marking it as running."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.nodes import cluster


@pytest.mark.slow
def test_job_is_not_rerun_after_immediate_node_crash(tmp_path: Path) -> None:
    with cluster(tmp_path, "a") as (a,):
        job = a.client.submit("samples:sleeper.wasm", args=["1000"])
        a.kill()
        a.start()
        a.await_joined()
        status = a.client.process(job.name).wait()
        assert status.outcome == "lost"
        attempts = [p for p in a.client.processes(ended=True) if p.name == job.name]
        assert len(attempts) == 1
