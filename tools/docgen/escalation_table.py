"""Renders the results of `benches/escalation.py` in the dollars of the original runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from docgen.benchmark_tables import RESULTS_FILE, Measurement, read_results

if TYPE_CHECKING:
    from collections.abc import Iterator

REPLAYS: Final = (
    ("oh-swe", "SWE-bench Verified", 261),
    ("oh-swt", "SWT-bench", 219),
    ("oh-gaia", "GAIA", 92),
)
"""The name, label and number of tasks of each data set."""
POLICIES: Final = {
    "escalate": "`--escalate`",
    "affordable": "Best affordable model",
    "chain": "All models in turn, task by task",
}
MICROUSD_PER_RECORDED_USD: Final = 100_000
"""The replay pays its mock a tenth of each recorded cost."""


def runs_within_budget(data_set: str) -> dict[str, Measurement]:
    """Returns each policy's run with a quarter of the best model's cost."""
    results = {one.bench: one for one in read_results("escalation", RESULTS_FILE)[1]}
    return {policy: results[f"escalation.{data_set}.quarter_{policy}"] for policy in POLICIES}


def spent_usd(run: Measurement) -> float:
    """Returns what a run would have cost at the recorded prices."""
    assert run.invoice_microusd is not None
    return run.invoice_microusd / MICROUSD_PER_RECORDED_USD


def solved_within_budget() -> Iterator[str]:
    """Yields the table's lines."""
    yield f"| Benchmark | Tasks | Budget | {' | '.join(POLICIES.values())} |"
    yield "|---" * (3 + len(POLICIES)) + "|"
    for name, label, tasks in REPLAYS:
        runs = runs_within_budget(name)
        total_microusd = runs["escalate"].total_microusd
        assert total_microusd is not None
        budget_usd = total_microusd / MICROUSD_PER_RECORDED_USD
        cells = " | ".join(_cell(run, tasks) for run in runs.values())
        yield f"| {label} | {tasks} | {budget_usd:.0f} USD | {cells} |"


def _cell(run: Measurement, tasks: int) -> str:
    assert run.value is not None
    solved = tasks * run.value / 100
    assert abs(solved - round(solved)) < 0.01, f"BUG: {run.bench} did not have {tasks} tasks"
    cell = f"{run.value:.0f} % for {spent_usd(run):.0f} USD"
    return cell if run.model is None else f"{cell} ({run.model})"
