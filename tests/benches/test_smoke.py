"""Runs each benchmark briefly and checks its output format, not its values."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.program import HANG_S

REPOSITORY = Path(__file__).resolve().parents[2]
BENCHES = sorted((REPOSITORY / "benches").glob("[a-z]*.py"))
KEYS = {"bench", "value", "unit", "target", "peer", "peer_value", "ok", "what"}

TIME_UNITS = {"ns", "us", "ms", "s"}
"""Time units. Timings vary by CPU, so their targets must be relative to a baseline."""
VIRTUAL_TIME = {"call_replay", "heat_scenarios"}
ABSOLUTE_TARGETS = {"large_batch.total"}
"""A million tasks should take half an hour on two cores, however fast the baseline is."""
LONGEST = {"real_agents", "schedulers"}
"""They compile the bytecode of large SDKs, and emulate whole nodes."""


def test_expected_benchmarks_exist() -> None:
    names = ["active_agents", "agents", "batch", "call_cost", "call_replay", "real_agents"]
    names += ["books", "cluster", "cluster_scale", "command", "erasure", "gateway", "grants"]
    names += ["cluster_simulation", "discounts", "heat_cost", "heat_scenarios", "local_models"]
    names += ["information", "market_cost", "metering", "microvm", "multicore", "node"]
    names += ["onnx_agreement", "proofs", "proofs_vs_ezkl", "receipts", "schedulers"]
    names += ["evaluation", "node_loss", "rate_limits", "sandboxes", "scientist_vs_leech", "pick"]
    names += ["secret_vectors", "startup", "streams", "transformer_accuracy", "daily_dollars"]
    names += ["transformer_proofs", "verifier_page", "wakeup", "escalation", "remote_agents"]
    names += ["large_batch"]
    assert [path.stem for path in BENCHES] == sorted(names)


@pytest.mark.slow
@pytest.mark.tier("ci", cases=["batch"])
@pytest.mark.native
@pytest.mark.timeout(6 * HANG_S)  # Each benchmark has a shorter limit of its own.
@pytest.mark.parametrize("path", BENCHES, ids=lambda path: path.stem)
def test_bench_runs_and_prints_result_lines(path: Path) -> None:
    timeout_s = 5 * HANG_S if path.stem in LONGEST else HANG_S
    done = subprocess.run(
        [sys.executable, str(path), "--smoke"], capture_output=True, text=True, timeout=timeout_s
    )
    assert done.returncode == 0, done.stderr
    machine, *results = [json.loads(line) for line in done.stdout.splitlines()]
    assert machine["bench"] == "machine"
    assert machine["cores"] >= 1
    assert results
    for result in results:
        assert result.keys() >= KEYS, result
        if not result["bench"].endswith(".breakeven_batch"):  # a break-even point may not exist
            assert isinstance(result["value"], int | float)
        assert isinstance(result["ok"], bool)
        has_target = result["target"] is not None or "minimum" in result
        assert has_target or result["ok"], "report-only lines are always ok"
        is_exempt = path.stem in VIRTUAL_TIME or result["bench"] in ABSOLUTE_TARGETS
        if result["target"] is not None and not is_exempt:
            assert result["unit"] not in TIME_UNITS or "target_times_peer" in result, result
    names = [result["bench"] for result in results]
    assert len(names) == len(set(names)), "each figure has one name"
