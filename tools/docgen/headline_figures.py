"""Renders the README's performance table from the recorded benchmark results."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from docgen import DOCS
from docgen.benchmark_tables import RESULTS_FILE, quantity, read_results

if TYPE_CHECKING:
    from collections.abc import Iterator

ROWS: Final = (
    ("command", "command_cpu_added", "CPU time added to a command", "with GNU `timeout`"),
    ("active_agents", "active_agents.openai.cpu", "CPU time of a streamed model call",
     "with nginx"),
    ("node", "node_latency_p50", "Submit and start a Wasm job, p50", "to run `true`"),
    ("market/decision", "auction_decide_n1000000", "Auction decision among a million bidders",
     "with a `BTreeMap`"),
    ("transformer_proofs", "verify.gpt2.ms", "Verify a GPT-2 reply, 32 + 32 tokens",
     "to run it again with NumPy"),
)  # fmt: skip
"""The benchmark, measurement, label and baseline description of each row."""

PROOF_CASE: Final = "c_mlp_784_128_64_10"
PROOF_ROWS: Final = (
    ("prove_ms", "ms", "Zero-knowledge proof of a 784-128-64-10 MLP"),
    ("proof_bytes", "bytes", "Size of that proof"),
)


def headline_figures() -> Iterator[str]:
    """Yields the table's lines."""
    yield from ("| Benchmark | Maxwell | Baseline |", "|---|---|---|")
    for benchmark, name, label, baseline in ROWS:
        (result,) = (one for one in read_results(benchmark, RESULTS_FILE)[1] if one.bench == name)
        assert result.value is not None
        assert result.peer_value is not None
        value = quantity(result.value, result.unit) + ("" if result.ok else " (target missed)")
        yield f"| {label} | {value} | {quantity(result.peer_value, result.unit)} {baseline} |"
    cases = json.loads((DOCS / "images/proofs.json").read_text(encoding="utf-8"))["results"]
    (case,) = (one for one in cases if one["case"] == PROOF_CASE)
    for key, unit, label in PROOF_ROWS:
        ours, ezkl = (quantity(side[key], unit) for side in (case["ours"]["zk"], case["ezkl"]))
        yield f"| {label} | {ours} | {ezkl} with EZKL |"
