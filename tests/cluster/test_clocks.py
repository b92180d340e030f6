"""The cluster tolerates jumps of the wall clock.

The test uses libfaketime, so it also covers the cells and the NATS client, which the simulation
replaces.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from support.cluster.accounting import check_accounting
from support.cluster.nodes import Member, cluster
from support.cluster.probe_job import ProbeJob
from support.program import await_true

pytestmark = pytest.mark.slow

DAY_S = 86_400
PAST_LEASE_S = 25
"""Longer than a lease."""


def test_wall_clock_jump_does_not_affect_jobs(tmp_path: Path) -> None:
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        pytest.skip("no libfaketime here: `.ci/system-packages faketime` installs it")
    date = tmp_path / "date"
    date.write_text("+0\n")
    variables = (f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={date}", "FAKETIME_NO_CACHE=1")
    inside = {"b": ("env", *variables, "FAKETIME_DONT_FAKE_MONOTONIC=1")}
    with cluster(tmp_path, "a", "b", "c", inside=inside) as members:
        a, b, _ = members
        jobs: dict[str, ProbeJob] = {}
        while len(jobs) < 6 or "b" not in nodes_of(a).values():
            assert len(jobs) < 40
            name = f"job-{len(jobs)}"
            jobs[name] = ProbeJob((a, b)[len(jobs) % 2], tmp_path, name, restart="lost")
        await_true("all jobs have started", lambda: all(job.length for job in jobs.values()))
        before = nodes_of(a)
        for number, jump_s in enumerate((DAY_S, -DAY_S, 0)):
            date.write_text(f"{jump_s:+}\n")
            time.sleep(PAST_LEASE_S)
            assert nodes_of(a) == nodes_of(b) == before
            assert b.client.submit("samples:hello.wasm", name=f"late{number}").wait()
        for name, job in jobs.items():
            a.client.process(name).kill()
            assert len(job.attempts) == 1
        own = [process.name for process in a.client.processes(ended=True)]
        homes = {"a": [*jobs][::2], "b": {*own} - {*[*jobs][::2]}}
        check_accounting(members, tmp_path, homes)


def nodes_of(member: Member) -> dict[str, str]:
    return {process.name: process.node for process in member.client.processes()}
