"""Renders a race for the terminal: its ranking, its progress plot and a trial's history."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import TYPE_CHECKING, Final

from maxwell.cli.ui.console import printable
from maxwell.race.diagnostics import value_text
from maxwell.units import format_cost
from maxwell.views.number_format import curve, joules

if TYPE_CHECKING:
    from rich.console import RenderableType

    from maxwell.race.result import Ending, RaceResult, TrialResult

PLOT_WIDTH: Final = 60
PLOT_HEIGHT: Final = 6
_ENDINGS: Final[dict[Ending | None, str]] = {
    None: "racing",
    "finished": "race finished",
    "target": "target reached",
    "budget": "budget used",
    "duration": "time limit reached",
    "no_values": "race stopped",
    "interrupted": "race interrupted",
}
_STYLES: Final = {"running": "green", "judging": "cyan", "failed": "red", "queued": "dim"}


def race_view(result: RaceResult, *, rows_max: int) -> RenderableType:
    """Returns the summary line, the ranking and the plot."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    has_cost, has_nodes = result.cost_microusd > 0, any(trial.node for trial in result.trials)
    table = Table(box=None, pad_edge=False, header_style="bold")
    has_median = result.rank_by == "median"
    numbers = ("best", "last", *["median"] * has_median, "energy", "rent", *["cost"] * has_cost)
    for title in ("trial", *numbers, "state", *["node"] * has_nodes):
        table.add_column(title, justify="right" if title in numbers else "left", no_wrap=True)
    # A sampled trial has no parameters until it starts.
    known = [str(t.parameters) for t in result.trials if t.parameters or t.state != "queued"]
    is_varied = len(result.trials) > 1 and any(trial.parameters for trial in result.trials)
    has_parameters = is_varied and len(set(known)) == len(known)
    table.add_column("parameters" if has_parameters else "command", overflow="fold")
    active = [t for t in result.trials[rows_max:] if t.state in ("running", "judging")][:rows_max]
    shown = [*result.trials[:rows_max], *active]
    for trial in shown:
        parameters = " ".join(f"{name}={value}" for name, value in trial.parameters.items())
        values = (trial.value, trial.last_value, *[trial.median_value] * has_median)
        table.add_row(
            trial.name,
            *("–" if value is None else value_text(value) for value in values),
            joules(trial.energy_uj),
            "–" if trial.rent_uj is None else joules(trial.rent_uj),
            *[format_cost(trial.cost_microusd)] * has_cost,
            Text(_state_text(result, trial), style=_STYLES.get(trial.state, "")),
            *[trial.node or ""] * has_nodes,
            Text(printable(parameters if has_parameters else trial.command)),
        )
    lines: list[RenderableType] = [Text(summary_text(result)), "", table]
    if hidden := len(result.trials) - len(shown):
        lines.append(Text(f"… and {hidden:,} more"))
    if plot := _plot(result):
        lines += ["", *map(Text, plot)]
    return Group(*lines)


def summary_text(result: RaceResult) -> str:
    states = Counter(_state_name(result, trial) for trial in result.trials)
    counts = ", ".join(f"{count:,} {state}" for state, count in states.items())
    cost = f" and {format_cost(result.cost_microusd)}" if result.cost_microusd else ""
    used = f"used {joules(result.energy_uj)} of {joules(result.budget_uj)}{cost}"
    rent = f", including {joules(result.rent_uj)} of rent" if result.rent_uj else ""
    order = "" if result.rank_by == "best" else f"; ranked by {result.rank_by} value"
    return f"{_ENDINGS[result.ending]}: {used}{rent}; {counts}{order}"


def trial_explanation(result: RaceResult, trial: TrialResult) -> str:
    """Describes a trial's rank and state, and the reason for each pause."""
    rank = f"rank {result.trials.index(trial) + 1} of {len(result.trials)}"
    value = "no finite value" if trial.value is None else f"value {value_text(trial.value)}, {rank}"
    status = _state_name(result, trial) + (trial.reason and f": {trial.reason}")
    if trial.state == "failed":
        status = trial.reason  # It starts with the kind of failure.
    lines = [
        f"{trial.name}: {status}",
        f"command: {trial.command}",
        f"{value}; reports: {trial.reports:,}; used {joules(trial.energy_uj)} of the race's "
        f"{joules(result.energy_uj)}",
    ]
    if trial.last_value is not None and trial.rent_uj is not None:
        last, rent = value_text(trial.last_value), joules(trial.rent_uj)
        lines.append(f"last value: {last}; rent: {rent}; attempts: {trial.attempts}")
    if trial.pauses:
        omitted = trial.pause_count - len(trial.pauses)
        lines.append(f"pauses ({omitted:,} earlier ones omitted):" if omitted else "pauses:")
        lines += [f"  at {joules(pause.race_energy_uj)}: {pause.reason}" for pause in trial.pauses]
    return "\n".join(lines)


def _state_name(result: RaceResult, trial: TrialResult) -> str:
    return "not started" if result.ending and trial.state == "queued" else trial.state


def _state_text(result: RaceResult, trial: TrialResult) -> str:
    has_code = trial.state == "failed" and trial.exit_code
    return f"failed (exit {trial.exit_code})" if has_code else _state_name(result, trial)


def _plot(result: RaceResult) -> list[str]:
    """Plots the best value against the energy used, between its worst and best values."""
    points = result.improvements
    energies_uj = [point.race_energy_uj for point in points]
    columns = [
        bisect_right(energies_uj, result.energy_uj * column // PLOT_WIDTH)
        for column in range(1, PLOT_WIDTH + 1)
    ]
    values = [points[count - 1].value for count in columns if count]
    if len(set(values)) < 2:
        return []
    low, high = min(values), max(values)
    # Halving prevents an overflow. The offset keeps the lowest value visible.
    heights = [(value / 2 - low / 2) / (high / 2 - low / 2) + 0.02 for value in values]
    rows = curve([0] * columns.count(0) + heights, width=PLOT_WIDTH, height=PLOT_HEIGHT)
    labels = [value_text(high), *[""] * (PLOT_HEIGHT - 2), value_text(low)]
    margin = max(map(len, labels))
    lines = [f"{label:>{margin}} │{row}" for label, row in zip(labels, rows, strict=True)]
    axis = f"0 J{'best value by energy used':^{PLOT_WIDTH - 12}}{joules(result.energy_uj):>9}"
    return [*lines, " " * (margin + 2) + axis]
