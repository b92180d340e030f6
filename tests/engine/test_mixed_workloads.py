"""Tests that Linux commands and WebAssembly guests share one market.

In `examples/mixed.toml`, run in real time, workers of both kinds finish and busy loops of both
kinds go bankrupt.
"""

from __future__ import annotations

import tomllib

import pytest

from maxwell.config import parse_fleet
from maxwell.engine.runner.fleet import run_fleet
from support.fleets import check_sums, run
from support.guests import REPOSITORY

pytestmark = pytest.mark.native


@pytest.mark.slow
def test_busy_loops_go_bankrupt_and_workers_finish() -> None:
    tables = tomllib.loads((REPOSITORY / "examples/mixed.toml").read_text())
    # The host may be several times slower than in the pricing trial.
    tables["reward"][0]["pays"] = "8x"
    tables["node"]["budget"] = "2 kJ"
    for worker in tables["process"][:2]:
        worker["funds"] = "200 J"
    report = run_fleet(parse_fleet(tables, REPOSITORY / "examples"))
    outcomes = {name: process.outcome for name, process in report.processes.items()}
    assert outcomes == {
        "agent": "finished",
        "gzip": "finished",
        "scientist-low": "finished",
        "scientist-high": "finished",
        "spinning-shell": "bankrupt",
        "spinning-module": "bankrupt",
    }
    check_sums(report)
    for name in ("scientist-low", "scientist-high"):
        process = report.processes[name]
        assert process.earned_credits > process.energy_uj


def test_metered_energy_includes_commands() -> None:
    loop = "i=0; while [ $i -lt 300000 ]; do i=$((i+1)); done"
    command = {"name": "counter", "command": ["sh", "-c", loop], "funds": "40 J"}
    report = run([command], budget="40 J", deterministic=False).report
    assert report.processes["counter"].outcome == "finished"
    # Metered energy above idle covers the command's charge plus engine and cell overhead.
    assert report.energy.processes < report.energy.metered - report.energy.idle
