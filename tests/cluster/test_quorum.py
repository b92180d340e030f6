"""Jobs pause while NATS has no quorum, and resume in place when it recovers."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from maxwell.cluster.core.state_schema import HEARTBEAT_MS
from maxwell.errors import MaxwellError
from support.cluster.accounting import check_accounting
from support.cluster.probe_job import ProbeJob
from support.cluster.replicated_cluster import accepts_job, replicated_cluster
from support.program import await_true

pytestmark = pytest.mark.slow

OUTAGE_S = 60
PAUSE_S = HEARTBEAT_MS / 1_000


@pytest.mark.tier("ci")
def test_jobs_pause_until_quorum_recovers(tmp_path: Path) -> None:
    with replicated_cluster(tmp_path) as replicated:
        a, b, c = replicated.members
        kinds = ("lost", "never", "always") * 3
        jobs = {
            f"job-{number}": ProbeJob(a, tmp_path, f"job-{number}", restart=restart)
            for number, restart in enumerate(kinds)
        }
        await_true("all jobs have started", lambda: all(job.length for job in jobs.values()))
        before = {p.name: (p.node, p.pid) for p in b.client.processes()}
        for server in replicated.servers[:2]:
            server.kill()
        deadline = time.monotonic() + OUTAGE_S
        with pytest.raises(MaxwellError):
            c.client.submit("samples:leech.wasm", name="refused", funds="0.02 J")
        await_true("all leases expire", lambda: not any(m.has_lease() for m in (a, b, c)))
        time.sleep(max(0, deadline - PAUSE_S - time.monotonic()))
        lengths = {name: job.length for name, job in jobs.items()}
        time.sleep(PAUSE_S)
        assert all(member.client.info().uptime_ms for member in replicated.members)
        assert {name: job.length for name, job in jobs.items()} == lengths
        for server in replicated.servers[:2]:
            server.start()
        await_true(
            "the jobs resume", lambda: all(job.length > lengths[n] for n, job in jobs.items())
        )
        await_true("c takes jobs", lambda: accepts_job(c, "late"))
        # A submission that timed out may still be stored, and run until its home node cancels it.
        await_true(
            "only the original jobs run",
            lambda: {p.name: (p.node, p.pid) for p in b.client.processes()} == before,
        )
        for name, job in jobs.items():
            a.client.process(name).kill()
            assert len(job.attempts) == 1
        check_accounting(replicated.members, tmp_path, {"a": jobs, "c": ["refused", "late"]})
