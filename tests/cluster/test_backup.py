"""Restoring or wiping the JetStream stores neither reruns nor duplicates jobs."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from cluster.accounting import check_accounting
from cluster.probe_job import ProbeJob
from cluster.replicated_cluster import accepts_job, replicated_cluster
from support.program import await_true

pytestmark = pytest.mark.slow

TAKEOVER_WAIT_S = 30
"""Long enough for a mistaken takeover to occur."""


@pytest.mark.parametrize("has_backup", [True, False])
def test_store_rollback_does_not_rerun_jobs(tmp_path: Path, *, has_backup: bool) -> None:
    stores = [tmp_path / f"nats-{number}" for number in range(3)]
    with replicated_cluster(tmp_path) as replicated:
        a, b, _ = replicated.members
        old = {name: ProbeJob(a, tmp_path, name, restart="lost") for name in ("o1", "o2", "o3")}
        await_true("all jobs have started", lambda: all(job.length for job in old.values()))
        replicated.close()
        for store in stores:
            shutil.copytree(store, store.with_suffix(".yesterday"))
        replicated.start()
        await_true("the servers are back", lambda: accepts_job(a, "first"))
        ended = old.pop("o1")
        a.client.process("o1").kill()
        a.client.process("o1").wait()
        new = {name: ProbeJob(a, tmp_path, name, restart="lost") for name in ("n1", "n2", "n3")}
        jobs = old | new
        short = [a.client.submit("samples:leech.wasm", funds="0.02 J").name for _ in range(6)]
        for name in short:
            assert b.client.process(name).wait().outcome == "bankrupt"
        await_true("all jobs have started", lambda: all(job.length for job in jobs.values()))
        before = {p.name: (p.node, p.pid) for p in b.client.processes()}
        length = ended.length
        replicated.close()
        for store in stores:
            shutil.rmtree(store)
            if has_backup:
                store.with_suffix(".yesterday").rename(store)
        replicated.start()

        def is_as_before() -> bool:
            now = {p.name: (p.node, p.pid) for p in b.client.processes()}
            return now == before and all(n.state == "up" for n in b.nodes().values())

        await_true("the cluster state is restored", is_as_before)
        time.sleep(TAKEOVER_WAIT_S)
        assert is_as_before()
        assert ended.length == length
        lengths = {name: job.length for name, job in jobs.items()}
        await_true(
            "the jobs resume", lambda: all(job.length > lengths[n] for n, job in jobs.items())
        )
        for name in short:
            assert b.client.process(name).wait().outcome == "bankrupt"
        for name, job in jobs.items():
            a.client.process(name).kill()
            assert len(job.attempts) == 1
        own = [process.name for process in a.client.processes(ended=True)]
        check_accounting(replicated.members, tmp_path, {"a": own})
