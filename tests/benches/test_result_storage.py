"""Tests that results are stored per benchmark and included in the manual."""

from __future__ import annotations

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from maxwell.cli.benchmark_tables import measured
from support.program import HANG_S

REPOSITORY = Path(__file__).resolve().parents[2]
OTHERS = {"of": "gateway", "bench": "gateway.cpu_per_call", "value": 1.5, "note": "µ"}
STALE = {"of": "heat_cost", "bench": "heat.of_an_earlier_run", "value": 1.0}


def run(file: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "benches", "heat_cost", "--smoke", "--out", file, *words],
        cwd=REPOSITORY, capture_output=True, text=True, timeout=HANG_S,
    )  # fmt: skip


def lines(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "bench.jsonl"
    file.write_text(f"{json.dumps(OTHERS)}\n{json.dumps(STALE)}\n", encoding="utf-8")
    return file


def test_a_bench_replaces_its_own_lines_and_no_others(file: Path) -> None:
    done = run(file)
    assert done.returncode == 0, done.stderr
    others, machine, figure = lines(file)
    assert others == OTHERS
    assert machine["bench"] == "machine"
    assert machine["command"] == "make bench BENCH=heat_cost"
    printed = [json.loads(line) for line in done.stdout.splitlines()]
    assert {"of": "heat_cost"} | printed[1] == figure
    shown = "\n".join(measured("heat_cost", file))
    assert figure["what"] in shown
    assert machine["date"] in shown


def test_a_bench_that_fails_keeps_its_earlier_lines(file: Path) -> None:
    done = run(file, "--", "--no-such-option")
    assert done.returncode == 1
    assert done.stderr.endswith("bench: failed: heat_cost\n")
    assert lines(file) == [OTHERS, STALE]


def test_every_bench_runs_and_has_its_place_in_the_manual(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(REPOSITORY / "benches"))
    known = runpy.run_path(str(REPOSITORY / "benches" / "__main__.py"), run_name="runner")[
        "BENCHES"
    ]
    there = {path.stem for path in (REPOSITORY / "benches").glob("[a-z]*.py")}
    there |= {
        f"{path.parents[1].name}/{path.stem}" for path in REPOSITORY.glob("crates/*/benches/*.rs")
    }
    assert set(known) == there - {"proofs_vs_ezkl", "scientist_vs_leech"}
    page = (REPOSITORY / "docs" / "measurements.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^```\{maxwell-bench\} (\S+)$", page, re.MULTILINE)) == sorted(known)
