"""Renders the README's performance table from the recorded benchmark results."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from docgen import DOCS
from docgen.benchmark_tables import RESULTS_FILE, quantity, read_results

if TYPE_CHECKING:
    from collections.abc import Iterator

ROWS: Final = (
    ("rate_limits", "rate_limits.openai.used",
     "Share of a rate limit that 200 waiting agents use", None),
    ("rate_limits", "rate_limits.bidder.wait", "Median wait of a high bidder at a rate limit",
     "for the other 100 agents"),
    ("evaluation", "evaluation.used",
     "Share of its dollar limit that a 1,000-task batch spends before it stops", None),
    ("gateway", "gateway.adds_to_call_p50", "Latency added to a model call, p50",
     "for the direct call"),
    ("active_agents", "active_agents.capacity",
     "Streaming agents with a median first byte under 250 ms", "with nginx"),
    ("active_agents", "active_agents.openai.cpu", "CPU time of a streamed OpenAI call",
     "with nginx"),
    ("active_agents", "active_agents.anthropic.cpu", "CPU time of a streamed Anthropic call",
     "with nginx"),
    ("active_agents", "active_agents.openai.large_cpu",
     "CPU time of an OpenAI call with 100,000 tokens", "with nginx"),
    ("agents", "agents_cpu", "Share of a core for 5,000 idle agents", None),
    ("command", "command_cpu_added", "CPU time added to a command", "with GNU `timeout`"),
    ("market/decision", "auction_decide_n1000000", "Auction decision among a million bidders",
     "with a `BTreeMap`"),
    ("transformer_proofs", "verify.gpt2.ms", "Verify a GPT-2 reply, 32 + 32 tokens",
     "to run it again with NumPy"),
)  # fmt: skip
"""The benchmark, measurement, label and baseline description, if any, of each row."""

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
        value = quantity(result.value, result.unit) + ("" if result.ok else " (target missed)")
        if baseline is None:
            yield f"| {label} | {value} | |"
            continue
        assert result.peer_value is not None
        yield f"| {label} | {value} | {quantity(result.peer_value, result.unit)} {baseline} |"
    cases = json.loads((DOCS / "images/proofs.json").read_text(encoding="utf-8"))["results"]
    (case,) = (one for one in cases if one["case"] == PROOF_CASE)
    for key, unit, label in PROOF_ROWS:
        ours, ezkl = (quantity(side[key], unit) for side in (case["ours"]["zk"], case["ezkl"]))
        yield f"| {label} | {ours} | {ezkl} with EZKL |"
