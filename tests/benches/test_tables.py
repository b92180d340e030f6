"""Tests benchmark tables, including baselines, missed targets and absent results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from docgen.benchmark_tables import RESULTS_FILE, quantity, render_benchmark

MACHINE = {
    "of": "b", "bench": "machine", "date": "2026-12-18", "command": "make bench BENCH=b",
    "cpu": "A | B", "cores": 2, "load_1_5_15": [0.25, 1, 2],
    "took_s": 40,
}  # fmt: skip


def measurement(bench: str, value: float | None, unit: str, **more: Any) -> dict[str, Any]:
    fields = {"of": "b", "bench": bench, "value": value, "unit": unit, "ok": True, "what": bench}
    return fields | {"target": None, "peer": None, "peer_value": None} | more


def render(tmp_path: Path, *lines: dict[str, Any]) -> list[str]:
    file = tmp_path / "bench.jsonl"
    file.write_text("".join(json.dumps(line) + "\n" for line in lines), encoding="utf-8")
    return list(render_benchmark("b", file))


def test_table_shows_baselines_and_targets(tmp_path: Path) -> None:
    text = render(
        tmp_path,
        {"of": "other", "bench": "machine"},
        MACHINE,
        measurement(
            "start", 40.0, "ms", peer="true", peer_value=8.0, target=80.0, target_times_peer=10
        ),
        measurement("share", 0.02, "ratio", target=0.01, ok=False),
        measurement("used", 0.9, "ratio", minimum=0.95, ok=False),
        measurement("none", None, "inferences"),
    )
    assert text == [
        "|  | Maxwell | Baseline | Ratio | Target |",
        "|---|---|---|---|---|",
        "| start | 40 ms | 8 ms, true | 5 × | ≤ 10 × |",
        "| share | 2 %, **missed** |  |  | ≤ 1 % |",
        "| used | 90 %, **missed** |  |  | ≥ 95 % |",
        "| none | none |  |  |  |",
        "",
        "`make bench BENCH=b`, 2026-12-18, A | B, 2 cores, initial load 0.25, took 40 s.",
        "",
    ]


@pytest.mark.parametrize(
    ("bench", "value", "verdict"),
    [
        ("command_cpu_added", 1.0, "1 %"),
        ("command_cpu_added", 5.0, "5 %, **inconclusive**"),
        ("command_cpu_added", 7.0, "7 %, **missed**"),
        ("other", 5.0, "5 %, **missed**"),
    ],
)
def test_overhead_below_that_of_a_no_op_is_inconclusive(
    tmp_path: Path, bench: str, value: float, verdict: str
) -> None:
    result = measurement(bench, value, "%", peer="timeout", peer_value=6.0, target=2, ok=value <= 2)
    assert render(tmp_path, MACHINE, result)[2].split(" | ")[1] == verdict


def test_comparison_table_shows_baselines_in_parentheses(tmp_path: Path) -> None:
    text = render(
        tmp_path,
        MACHINE,
        measurement("x.a.1", 1.5, "us", row="a", what="take", peer="tree", peer_value=3000.0),
        measurement("x.a.2", 1.5, "us", row="a", what="take", peer="heap", peer_value=0.5),
        measurement("x.b.1", 2.5, "us", row="b", what="take", target=2.0, ok=False),
        measurement("x.b.3", 2e5, "bytes", row="b", what="size"),
        measurement("y.b.3", 7, "bytes", row="b", what="size"),
    )
    assert text[:8] == [
        "|  | take (tree; heap) | size |",
        "|---|---|---|",
        "| a | 1.5 µs (3 ms; 500 ns) |  |",
        "| b | 2.5 µs, **missed** target ≤ 2 µs | 200 kB |",
        "",
        "|  | size |",
        "|---|---|",
        "| b | 7 bytes |",
    ]


@pytest.mark.parametrize("exists", [True, False])
def test_a_bench_that_never_ran_says_how_to_run_it(tmp_path: Path, exists: bool) -> None:
    file = tmp_path / "bench.jsonl"
    if exists:
        file.touch()
    first, last = render_benchmark("market/decision", file)
    assert "`make bench BENCH=market/decision`" in first
    assert last == ""


@pytest.mark.parametrize(
    ("value", "unit", "text"),
    [(999.6, "ns", "1,000 ns"), (1234.5, "ms", "1.23 s"), (8e-7, "ratio", "0.00008 %"),
     (0, "ms", "0 ns"), (-12.3, "ms", "-12.3 ms"), (57_000, "bits/J", "57,000 bits/J"),
     (0.56, "times", "0.56 ×"), (7, "", "7"), (3469, "1/s", "3,469 per second")],
)  # fmt: skip
def test_quantities_have_three_digits(value: float, unit: str, text: str) -> None:
    assert quantity(value, unit) == text


def test_stored_results_render_as_tables() -> None:
    """Each benchmark in the results file renders as a table."""
    stored = RESULTS_FILE.read_text(encoding="utf-8").splitlines() if RESULTS_FILE.exists() else []
    for name in {json.loads(line)["of"] for line in stored}:
        assert any("|---|" in line for line in render_benchmark(name))
