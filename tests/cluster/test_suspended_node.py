"""A resumed node that was fenced stops reassigned jobs and continues the rest."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from cluster.accounting import check_accounting
from cluster.nodes import Member, cluster
from cluster.probe_job import ProbeJob
from support.program import await_true

pytestmark = pytest.mark.slow

SUSPEND_S = 60


def test_suspended_node_is_fenced(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b", "c") as members:
        a, b, _ = members
        never: dict[str, ProbeJob] = {}
        lost: list[str] = []
        while len(lost) < 40 and not (jobs_on(a, "b", lost) and jobs_on(a, "b", never)):
            name = f"never-{len(never)}"
            never[name] = ProbeJob(a, tmp_path, name, restart="never")
            work = {"args": ["1000"], "funds": "1 kJ", "restart": "lost"}
            lost += [a.client.submit("samples:sleeper.wasm", **work).name for _ in range(3)]
        moved, stays = jobs_on(a, "b", lost), jobs_on(a, "b", never)
        deadline = time.monotonic() + SUSPEND_S
        b.signal_all(signal.SIGSTOP)
        await_true(
            "the jobs restart",
            lambda: all(p.node != "b" and p.pid for p in a.client.processes() if p.name in moved),
        )
        time.sleep(max(0, deadline - time.monotonic()))
        lengths = {name: never[name].length for name in stays}
        b.signal_all(signal.SIGCONT)
        b.await_joined()
        await_true("node b stops the reassigned jobs", lambda: not jobs_on(b, "b", moved))
        await_true("the jobs resume", lambda: all(never[n].length > lengths[n] for n in stays))
        assert jobs_on(a, "b", never) == stays
        for name in (*lost, *never):
            a.client.process(name).kill()
        assert all(len(job.attempts) == 1 for job in never.values())
        check_accounting(members, tmp_path, {"a": [*lost, *never]})


def jobs_on(member: Member, node: str, names: Iterable[str]) -> list[str]:
    """Returns the named jobs that run on `node`, according to `member`."""
    found = {process.name for process in member.client.processes() if process.node == node}
    return [name for name in names if name in found]
