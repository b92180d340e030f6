"""Renders the README's tables of figures from the recorded benchmark results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from docgen.benchmark_tables import RESULTS_FILE, Measurement, quantity, read_results

if TYPE_CHECKING:
    from collections.abc import Iterator

ROWS: Final = (
    ("500 short tasks with OpenAI's SDK and `--preload`", "real_agents",
     {"real_agents.wall.thread_pool": "with a thread pool",
      "real_agents.wall.inspect_eval": "with Inspect"}),
    ("Latency added to a model call, p50", "gateway",
     {"gateway.adds_to_call_p50": "for the direct call"}),
    ("Streaming agents with a median first byte under 250 ms", "active_agents",
     {"active_agents.capacity": "with nginx"}),
    ("CPU time of a streamed Anthropic call", "active_agents",
     {"active_agents.anthropic.cpu": "with nginx"}),
    ("Auction decision among a million bidders", "market/decision",
     {"auction_decide_n1000000_fenwick": "with a Fenwick sampler",
      "auction_decide_n1000000": "with a `BTreeMap`"}),
)  # fmt: skip
"""Each row's label and benchmark, and a measurement and description for each of its baselines."""

REPLAYS: Final = (
    ("oh-swe", "SWE-bench Verified", 261),
    ("oh-swt", "SWT-bench", 219),
    ("oh-gaia", "GAIA", 92),
)
"""The name, label and number of tasks of each data set in `benches/escalation.py`."""
POLICIES: Final = {
    "escalate": "`--escalate`",
    "affordable": "Best affordable model",
    "chain": "All models in turn, task by task",
}
MICROUSD_PER_RECORDED_USD: Final = 100_000
"""The replay pays its mock a tenth of each recorded cost."""

LOCAL_RUNS: Final = {
    "smol_135m": "SmolLM2-135M alone",
    "smol_360m": "SmolLM2-360M alone (baseline)",
    "escalation": "`--escalate` through both",
}
"""The label of each run in `benches/local_models.py`."""

DISCOUNTS: Final = {
    "unmarked": "`cache`, for Claude",
    "marked": "`cache`, if the agent already sets cache markers",
    "refusals": "`flex`, OpenAI's slower tier",
}
"""The label of each selected case in `benches/discounts.py`."""


def _measurement(benchmark: str, name: str) -> Measurement:
    (result,) = (one for one in read_results(benchmark, RESULTS_FILE)[1] if one.bench == name)
    return result


def _value(benchmark: str, name: str) -> float:
    value = _measurement(benchmark, f"{benchmark}.{name}").value
    assert value is not None
    return value


def solved_per_joule() -> Iterator[str]:
    """Yields the lines of the table of real models."""
    yield from ("| Models | Solved | Solved per kJ |", "|---|---|---|")
    for name, label in LOCAL_RUNS.items():
        solved = _value("local_models", f"{name}.solved")
        energy_kj = _value("local_models", f"{name}.energy") / 1_000
        yield f"| {label} | {solved:.0f} | {solved / energy_kj:.1f} |"


def discounted_invoices() -> Iterator[str]:
    """Yields the lines of the table of discounts."""
    yield from ("| Discount | Share of the baseline |", "|---|---|")
    for name, label in DISCOUNTS.items():
        yield f"| {label} | {100 * _value('discounts', name):.0f} % |"


def solved_within_budget() -> Iterator[str]:
    """Yields the lines of the table of replays, in the dollars of the original runs."""
    results = {one.bench: one for one in read_results("escalation", RESULTS_FILE)[1]}
    yield f"| Benchmark | Tasks | Budget | {' | '.join(POLICIES.values())} |"
    yield "|---" * (3 + len(POLICIES)) + "|"
    for name, label, tasks in REPLAYS:
        runs = [results[f"escalation.{name}.quarter_{policy}"] for policy in POLICIES]
        assert runs[0].total_microusd is not None
        budget_usd = runs[0].total_microusd / MICROUSD_PER_RECORDED_USD
        cells = " | ".join(_replay_cell(run, tasks) for run in runs)
        yield f"| {label} | {tasks} | {budget_usd:.0f} USD | {cells} |"


def _replay_cell(run: Measurement, tasks: int) -> str:
    assert run.value is not None
    assert run.invoice_microusd is not None
    solved = tasks * run.value / 100
    assert abs(solved - round(solved)) < 0.01, f"BUG: {run.bench} did not have {tasks} tasks"
    spent_usd = run.invoice_microusd / MICROUSD_PER_RECORDED_USD
    cell = f"{run.value:.0f} % for {spent_usd:.0f} USD"
    return cell if run.model is None else f"{cell} ({run.model})"


def headline_figures() -> Iterator[str]:
    """Yields the performance table's lines."""
    yield from ("| Benchmark | Maxwell | Baseline |", "|---|---|---|")
    for label, benchmark, baselines in ROWS:
        results = {text: _measurement(benchmark, name) for name, text in baselines.items()}
        peers = "; ".join(f"{_peer_figure(result)} {text}" for text, result in results.items())
        yield f"| {label} | {_figure(*results.values())} | {peers} |"
    prove = _measurement("transformer_proofs", "prove.gpt2.cpu_ms")
    verify = _measurement("transformer_proofs", "verify.gpt2.ms")
    yield (
        "| Proof of a GPT-2 reply, 32 + 32 tokens "
        f"| {_figure(prove)} of CPU time to prove; {_figure(verify)} to verify "
        f"| {_peer_figure(verify)} to run it again with NumPy |"
    )


def _figure(*comparisons: Measurement) -> str:
    """Formats one of Maxwell's figures, given its comparison with each baseline."""
    first = comparisons[0]
    assert first.value is not None
    text = quantity(first.value, first.unit)
    return text if all(one.ok for one in comparisons) else f"{text} (target missed)"


def _peer_figure(result: Measurement) -> str:
    assert result.peer_value is not None
    return quantity(result.peer_value, result.unit)
