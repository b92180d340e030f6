"""Tests that a real cluster migrates jobs off a node whose fan fails."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest

from maxwell.cluster.node_api_models import fail_fan
from support.cluster.nodes import URGENT, cluster
from support.program import await_true

NODE = """[node]
cells = 1
budget = "100 kJ"

[heat]
sensor = "simulated"
peak = 75
"""
TRIP_C = 90
FUNDS = "60 J"


@pytest.mark.slow
def test_log_only_node_keeps_its_jobs_and_alarms_no_peer(tmp_path: Path) -> None:
    (tmp_path / "temperature").write_text("95000")
    file = tmp_path / "node.toml"
    file.write_text(NODE.replace('"simulated"\npeak = 75', '"temperature"\nlog_only = true'))
    with cluster(tmp_path, "a", "b", options=(str(file),)) as (a, b):
        await_true("a reports its temperature", lambda: b.nodes()["a"].temperature_c == 95)
        job = a.client.submit("samples:spin.wasm", funds=FUNDS, restart="lost", urgency=URGENT)
        await_true("the job runs", lambda: job.info().energy_uj > 10_000_000)
        heat = a.client.info().heat
        assert (heat.alarm, heat.reserve_ppm, heat.cap_ppm) == ("hot", 1_000_000, 1_000_000)
        assert {node.heat for node in b.nodes().values()} == {""}


@pytest.mark.slow
@pytest.mark.alone  # With under a quarter of a core, a node stays cool even without its fan.
@pytest.mark.parametrize("jobs", [12, 300])
def test_hot_node_migrates_all_but_pinned_jobs(tmp_path: Path, jobs: int) -> None:
    # One of three JetStream-connected nodes loses its simulated fan. Each restartable job must end
    # up on exactly one other node, and the non-restartable job must stay.
    file = tmp_path / "node.toml"
    file.write_text(NODE)
    with cluster(tmp_path, "a", "b", "c", options=(str(file),)) as (a, b, c):
        client = b.client
        free = [
            client.submit("samples:spin.wasm", funds=FUNDS, restart="lost", urgency=URGENT).name
            for _ in range(jobs)
        ]
        pinned = a.client.submit("samples:spin.wasm", funds=FUNDS, urgency=URGENT).name

        def places() -> dict[str, str]:
            return {p.name: p.node for p in client.processes() if p.pid}

        await_true("all run", lambda: {*free, pinned} <= places().keys())
        before = places()
        hot = next(m for m in (a, b, c) if m.name == before[pinned])
        migrating = [name for name in free if before[name] == hot.name]
        hottest = dict.fromkeys("abc", 0.0)

        def has_left() -> bool:
            for node in b.nodes().values():
                hottest[node.name] = max(hottest[node.name], node.temperature_c or 0)
            now = places()
            return now.keys() >= {*free} and hot.name not in {now[name] for name in free}

        began = time.monotonic()
        client.ask(fail_fan(hot.name))
        await_true("they have left", has_left)
        sys.stdout.write(
            f"{len(migrating)} jobs have left after {time.monotonic() - began:.0f} s: {hottest}\n"
        )
        after = places()
        assert after[pinned] == hot.name
        assert max(hottest.values()) < TRIP_C
        for member in (a, b, c):
            own = [p.name for p in member.client.processes() if p.pid and p.node == member.name]
            assert sorted(own) == sorted(n for n, at in after.items() if at == member.name)
        for name in (*free, pinned):
            client.process(name).kill()
        await_true("all is paid", lambda: client.supply().granted_credits == 0)
