"""Ratio-scored rewards and bid weighting work in fleets, on a node and across a cluster.

A standalone command has neither rewards nor an auction.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell.client.sync import SyncNode, SyncProcess
from maxwell.cluster.node_api_models import drain
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.market import recompute_bits
from maxwell.records.api.state_dir import read_connection_info
from maxwell.records.events import read_events
from maxwell.util.fixed_point import ONE
from support.cluster.nodes import Member
from support.conformance.job import Job
from support.conformance.steps import call_drawing, echo
from support.node.configured_daemon import running_daemon
from support.program import await_true, maxwell, report_of

REWARDS = """
[[sponsor]]
name = "lab"
escrow = "100 J"

[[reward]]
sponsor = "lab"
name = "loss"
resolver = "regex"
pattern = 'loss (\\S+)'
direction = "down"
score = "ratio"
baseline = 64
pays = "1 mJ"

[[reward]]
sponsor = "lab"
name = "score"
resolver = "regex"
pattern = 'score (\\S+)'
direction = "up"
score = "ratio"
pays = "1 mJ"

[[reward]]
sponsor = "lab"
name = "rank"
resolver = "regex"
pattern = 'rank (\\S+)'
direction = "down"
pays = "1 mJ"
"""
NODE = 'node = { budget = "10 kJ", quality_bits_per_joule = 1, temperature_log2 = 0 }\n' + REWARDS
SPIN = "while :; do :; done"


def shell(name: str, script: str) -> str:
    command = json.dumps(["sh", "-c", script])
    return f'[[process]]\nname = "{name}"\ncommand = {command}\nrewards = ["loss", "rank"]\n'


def run(node: SyncNode, script: str, reward: str = "loss", **terms) -> SyncProcess:
    return node.submit(["sh", "-c", script], rewards=[reward], **terms)


def logged_qualities(state: Path, process: str) -> list[int]:
    lines = [
        line for log in state.rglob("events.jsonl") for line in log.read_text().split("\n")[:-1]
    ]
    events = [e for e in map(json.loads, lines) if e["event"] == "quality"]
    return [int(e["quality_ppm"]) for e in events if e.get("process") == process]


@pytest.mark.tier("test")
def test_fleet_scores_audit_and_recompute(tmp_path: Path) -> None:
    creep = "seq -f 'loss %.3f' 63.999 -0.001 63.95; echo rank 3; echo rank 2; touch done"
    leap = "until [ -e done ]; do sleep 0.05; done; sleep 0.1; echo loss 1e300; echo loss 2"
    (tmp_path / "f.toml").write_text(REWARDS + shell("creep", creep) + shell("leap", leap))
    assert maxwell("run", "f.toml", "--cells", "1", "--out", "run", cwd=tmp_path).code == 0
    assert maxwell("audit", "run", cwd=tmp_path).code == 0
    events = list(read_events(tmp_path / "run/events.jsonl"))
    scores = recompute_bits(events)
    for process in report_of(tmp_path / "run")["processes"]:
        assert scores[process["name"]].bits_q32 == int(process["bits_q32"])
    ratio = recompute_bits(event for event in events if event.fields.get("score") == "ratio")
    assert sum(score.bits_q32 for score in ratio.values()) == 5 * ONE
    assert 4_950 <= sum(score.paid_credits for score in ratio.values()) <= 5_000
    assert ratio["leap"].bits_q32 > 4.99 * ONE


@pytest.mark.parametrize("confine", [False, True])
def test_buffered_python_output_is_rewarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, confine: bool
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    command = json.dumps([sys.executable, "-Sc", "import os; print('loss 32'); os._exit(0)"])
    process = (
        f'name = "p"\ncommand = {command}\nrewards = ["loss"]\nconfine = {json.dumps(confine)}'
    )
    (tmp_path / "f.toml").write_text(f"{REWARDS}[[process]]\n{process}")
    assert maxwell("run", "f.toml", "--cells", "1", "--out", "run", cwd=tmp_path).code == 0
    assert int(report_of(tmp_path / "run")["processes"][0]["bits_q32"]) == ONE


@pytest.mark.parametrize("mode_name", ["fleet"])
def test_bits_per_joule_include_model_calls(mode) -> None:
    record = mode.run(Job([call_drawing(1_000), echo("loss 1")]), REWARDS, rewards=["loss"]).record
    assert record["bits_per_joule"] == pytest.approx(6 / 1_000, rel=0.05)


def test_best_value_survives_a_node_crash(tmp_path: Path) -> None:
    with running_daemon(tmp_path, NODE) as node:
        assert run(node, "echo loss 16").wait().earned_credits == 2_000
        connection = read_connection_info(tmp_path / "state")
        assert connection is not None
        os.kill(connection.pid, signal.SIGKILL)
    with running_daemon(tmp_path, NODE) as node:
        job = run(node, "echo loss 32; echo loss 8").wait()
        assert (job.bits_q32, job.earned_credits) == (ONE, 1_000)
    assert maxwell("audit", "state", cwd=tmp_path).code == 0


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    """Node a owns the rewards and is drained, so portable jobs run on b."""
    directory = tmp_path_factory.mktemp("ratio")
    (config := directory / "node.toml").write_text(NODE)
    with ExitStack() as stack:
        url = stack.enter_context(LocalServer(directory / "nats")).url
        members = [Member(directory / name, url, str(config)) for name in "ab"]
        for member in members:
            member.start()
            stack.callback(member.stop)
            member.await_joined()
        members[0].client.ask(drain("a", on=True))
        await_true("a is drained", lambda: all(m.nodes()["a"].state == "draining" for m in members))
        yield members
    for member in members:
        assert maxwell("audit", str(member.state), cwd=directory).code == 0


def test_cluster_shares_the_best_value(members: list[Member], tmp_path: Path) -> None:
    def earnings(home: Member, *values: float) -> tuple[int, int]:
        script = "; ".join(f"echo loss {value}" for value in values)
        job = run(home.client, script, carry=True, cwd=str(tmp_path)).wait()
        assert job.node == "b"
        return job.bits_q32, job.earned_credits

    assert earnings(members[0], 32, 16) == (2 * ONE, 2_000)
    assert earnings(members[1], 32, 16, 8) == (ONE, 1_000)
    bits_q32, credits = earnings(members[0], 7.9999)
    assert (bits_q32 > 0, credits) == (True, 0)


def test_cluster_weights_each_job_by_its_bits(members: list[Member], tmp_path: Path) -> None:
    a, b = members
    terms = {"carry": True, "cwd": str(tmp_path), "funds": "1 kJ", "bid": 20}
    work = "while [ $((n += 1)) -lt 300 ]; do echo score 1e$n; sleep 0.1; done"
    jobs = [
        run(a.client, work, "score", name="productive", **terms),
        run(a.client, SPIN, "score", name="looping", **terms),
    ]
    await_true(
        "the multipliers diverge",
        lambda: (
            max(logged_qualities(b.state, "productive"), default=0) > 2_000_000
            and min(logged_qualities(b.state, "looping"), default=10**6) < 262_144
        ),
    )
    for job in jobs:
        job.kill()
        job.wait()
