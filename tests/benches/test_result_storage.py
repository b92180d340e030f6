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

from docgen.benchmark_tables import render_benchmark
from support.program import HANG_S

REPOSITORY = Path(__file__).resolve().parents[2]
OTHER_RESULT = {"of": "gateway", "bench": "gateway.cpu_per_call", "value": 1.5, "note": "µ"}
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
    file.write_text(f"{json.dumps(OTHER_RESULT)}\n{json.dumps(STALE)}\n", encoding="utf-8")
    return file


def test_benchmark_replaces_only_its_own_results(file: Path) -> None:
    result = run(file)
    assert result.returncode == 0, result.stderr
    others, machine, measurement = lines(file)
    assert others == OTHER_RESULT
    assert machine["bench"] == "machine"
    assert machine["command"] == "make bench BENCH=heat_cost"
    printed = [json.loads(line) for line in result.stdout.splitlines()]
    assert {"of": "heat_cost"} | printed[1] == measurement
    shown = "\n".join(render_benchmark("heat_cost", file))
    assert measurement["what"] in shown
    assert machine["date"] in shown


def test_failed_benchmark_keeps_previous_results(file: Path) -> None:
    result = run(file, "--", "--no-such-option")
    assert result.returncode == 1
    assert result.stderr.endswith("bench: failed: heat_cost\n")
    assert lines(file) == [OTHER_RESULT, STALE]


def test_every_benchmark_is_registered_and_documented(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(REPOSITORY / "benches"))
    registered = runpy.run_path(str(REPOSITORY / "benches" / "__main__.py"), run_name="runner")[
        "BENCHES"
    ]
    on_disk = {path.stem for path in (REPOSITORY / "benches").glob("[a-z]*.py")}
    on_disk |= {
        f"{path.parents[1].name}/{path.stem}" for path in REPOSITORY.glob("crates/*/benches/*.rs")
    }
    assert set(registered) == on_disk - {"proofs_vs_ezkl", "scientist_vs_leech"}
    page = (REPOSITORY / "docs" / "measurements.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^<!-- generated: bench (\S+) -->$", page, re.MULTILINE)) == sorted(
        registered
    )
