"""Renders the README's table of results from the recorded benchmarks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from docgen.benchmark_tables import RESULTS_FILE, Measurement, quantity, read_results
from docgen.escalation_table import REPLAYS, runs_within_budget, spent_usd
from docgen.pick_table import pick_replays

if TYPE_CHECKING:
    from collections.abc import Iterator

LOCAL_MODELS: Final = {"smol_135m": "SmolLM2-135M", "smol_360m": "SmolLM2-360M"}
"""The label of each model in `benches/local_models.py`."""


class _Row(NamedTuple):
    case: str
    maxwell: str
    baseline: str
    evidence: str
    section: str
    """The anchor of the method in `measurements.md`."""


def headline_figures() -> Iterator[str]:
    """Yields the table's lines."""
    yield "| Case | Maxwell | Best baseline measured | Models |"
    yield "|---|---|---|---|"
    rows = (_main_job(), _verdicts(), _pick(), _escalation(), _local_models(), _discount())
    for row in rows:
        evidence = f"[{row.evidence}](docs/measurements.md#{row.section})"
        yield f"| {row.case} | {row.maxwell} | {row.baseline} | {evidence} |"


def _main_job() -> _Row:
    default = _measurement("real_agents", "wall.default")
    confined = _measurement("real_agents", "wall.confine")
    script = _measurement("real_agents", "wall.threads")
    return _Row(
        "500 tool-using agents of ten steps, with a judge and a hard total",
        f"{quantity(_value(default), default.unit)}{_missed(default.ok)}; "
        f"{quantity(_value(confined), confined.unit)} with `--confine`{_missed(confined.ok)}",
        f"{_peer_figure(default)} with Inspect; "
        f"{_peer_figure(script)} with a plain script's threads",
        "mocked",
        "agents-with-real-sdks",
    )


def _verdicts() -> _Row:
    """Gives the range over the data sets, against the stronger of the two equal divisions."""
    results = read_results("daily_dollars", RESULTS_FILE)[1]
    gains = [_value(one) for one in results if one.bench.endswith(".leftovers")]
    low, high = f"{min(gains):.2f}", f"{max(gains):.2f}"
    gain = low if low == high else f"{low} to {high}"
    return _Row(
        "Scheduling four batches by their verdicts, under a daily limit",
        f"{gain} times the solved tasks" + _missed(all(one.ok for one in results)),
        "Equal dollars for each batch, with leftovers passed on",
        "replayed",
        "daily-dollars",
    )


def _pick() -> _Row:
    (replay,) = (one for one in pick_replays() if (one.goal, one.variants) == ("cheapest", 8))
    return _Row(
        f"`--pick cheapest` among {replay.variants} models",
        f"{_percent(replay.value)} of the cost of an equally reliable comparison; "
        f"{_percent(replay.wrong)} of picks are wrong" + _missed(replay.ok),
        f"{_percent(replay.pilot)} of that cost with a pilot by hand",
        "replayed",
        "picking-a-variant",
    )


def _escalation() -> _Row:
    name, label, _ = REPLAYS[0]
    runs = runs_within_budget(name)
    escalation = runs.pop("escalate")
    best = max(runs.values(), key=_value)
    policy = "all models in turn, task by task" if best.model is None else f"{best.model} alone"
    return _Row(
        f"`--escalate` on {label}",
        f"{_value(escalation):.0f} % solved for {spent_usd(escalation):.0f} USD"
        + _missed(escalation.ok),
        f"{_value(best):.0f} % for {spent_usd(best):.0f} USD with {policy}",
        "replayed",
        "escalation",
    )


def _local_models() -> _Row:
    def outcome(run: str) -> str:
        solved = _value(_measurement("local_models", f"{run}.solved"))
        energy_j = _value(_measurement("local_models", f"{run}.energy"))
        return f"{solved:.0f} solved for {energy_j:,.0f} J"

    return _Row(
        "`--escalate` on 200 questions, in modelled joules",
        outcome("escalation"),
        "; ".join(f"{outcome(run)} with {label}" for run, label in LOCAL_MODELS.items()),
        "real, local",
        "local-models",
    )


def _discount() -> _Row:
    cache = _measurement("discounts", "unmarked")
    marked = _measurement("discounts", "marked")
    return _Row(
        "`--discount cache` with Claude",
        f"{_percent(_value(cache))} of the invoice, or {_percent(_value(marked))} if the agent "
        "already caches" + _missed(cache.ok and marked.ok),
        "The same calls without it",
        "mocked",
        "discounts",
    )


def _measurement(benchmark: str, name: str) -> Measurement:
    results = read_results(benchmark, RESULTS_FILE)[1]
    (result,) = (one for one in results if one.bench == f"{benchmark}.{name}")
    return result


def _value(result: Measurement) -> float:
    assert result.value is not None
    return result.value


def _peer_figure(result: Measurement) -> str:
    assert result.peer_value is not None
    return quantity(result.peer_value, result.unit)


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _missed(is_met: bool) -> str:
    return "" if is_met else " (target missed)"
