"""Repeats the scheduler comparison over seeds and numbers of wasteful workloads (leeches).

Reports means with confidence intervals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.lab.experiment_workload import KINDS, Kind
from maxwell.lab.scheduler_comparison import SIDES, scientist_vs_leech
from maxwell.lab.scheduler_comparison_result import (
    BASELINE,
    OURS,
    Experiment,
    Interval,
    SideName,
    interval,
)
from maxwell.records.json_integers import JsonValue, to_json
from maxwell.util.machine_label import current_machine_label

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from maxwell.lab.experiment_workload import Plan

SCHEMA: Final = "maxwell.lab.leech-sweep/1"
LEECHES: Final = (0, 1, 3, 10)
"""Default numbers of leeches per scientist."""
KINDS_AT: Final = 1
"""Leeches per scientist in the extra runs that test each leech kind separately."""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """Results over all seeds for one combination of baseline, wasteful workload kind and count."""

    leeches: int
    kind: Kind
    baseline: str
    ratio: Interval
    """The market's results per joule relative to the baseline."""
    ceiling: float
    parasite_share: Interval
    """Fraction of the energy that leeches consumed under the market."""
    baseline_parasite_share: Interval


class Sweep(msgspec.Struct, frozen=True, kw_only=True):
    """The experiments of a parameter sweep and their summary statistics."""

    runs: tuple[Experiment, ...]

    @property
    def rows(self) -> tuple[Row, ...]:
        """The summary, in the order of the runs."""
        found: list[tuple[int, Kind, str]] = [
            (run.leeches, run.kind, side) for run in self.runs for side in run.ratios
        ]
        keys = dict.fromkeys(found)
        rows = (self._row(leeches, kind, side) for leeches, kind, side in keys)
        return tuple(row for row in rows if row is not None)

    def _row(self, leeches: int, kind: Kind, side: str) -> Row | None:
        runs = [run for run in self.runs if run.leeches == leeches and run.kind == kind]
        ratios = [ratio for run in runs if (ratio := run.ratio(side)) is not None]
        if not ratios:
            return None
        used = [run for run in runs if run.ratio(side) is not None]
        return Row(
            leeches=leeches,
            kind=kind,
            baseline=side,
            ratio=interval(ratios),
            ceiling=leeches + 1.0,
            parasite_share=interval([run.sides[OURS].parasite_share for run in used]),
            baseline_parasite_share=interval([run.sides[side].parasite_share for run in used]),
        )

    def to_json(self) -> dict[str, JsonValue]:
        encoded = to_json({"schema": SCHEMA, "rows": msgspec.to_builtins(self.rows)})
        assert isinstance(encoded, dict)
        return {**encoded, "runs": [run.to_json() for run in self.runs]}


def leech_sweep(
    plan: Plan,
    *,
    leeches: Sequence[int] = LEECHES,
    seeds: Iterable[int] = (1, 2, 3),
    each_kind: bool = True,
    sides: Sequence[SideName] = SIDES,
    on_run: Callable[[Plan, int, int], None] | None = None,
    on_side: Callable[[str], None] | None = None,
) -> Sweep:
    """Runs the scheduler comparison for each seed and number of wasteful workloads (leeches).

    Args:
        plan: the base plan; its `leeches` and `seed` are overridden.
        leeches: numbers of wasteful workloads per useful workload.
        each_kind: also run each leech kind separately against the metered baseline, with `KINDS_AT`
            leeches and the first seed.
        sides: schedulers to run.
        on_run: called with the plan, its 1-based index and the total number of runs.
        on_side: called with each scheduler's name before it runs.

    Raises:
        MaxwellError: see `scientist_vs_leech`.
    """
    chosen = list(seeds)
    plans = [
        (msgspec.structs.replace(plan, leeches=count, seed=seed).check(), sides)
        for count in leeches
        for seed in chosen
    ]
    if each_kind and chosen:
        only: Sequence[SideName] = (OURS, BASELINE)
        plans += [
            (
                msgspec.structs.replace(plan, leeches=KINDS_AT, seed=chosen[0], kind=kind).check(),
                only,
            )
            for kind in KINDS
            if kind != plan.kind
        ]
    runs: list[Experiment] = []
    for number, (one, own_sides) in enumerate(plans, start=1):
        if on_run is not None:
            on_run(one, number, len(plans))
        runs.append(scientist_vs_leech(one, sides=own_sides, on_side=on_side))
        if runs[-1].interrupted:
            break
    return Sweep(runs=tuple(runs))


def markdown(found: Sweep) -> str:
    """Renders the summary as a Markdown table, followed by the date and machine."""
    lines = [
        "| leeches per scientist | kind | against | results/J ratio | share of maximum ratio | "
        "leech energy (market) | leech energy (baseline) |",
        "|---|---|---|---|---|---|---|",
    ]
    lines += [
        f"| {row.leeches} | {row.kind} | {row.baseline} | {format_interval(row.ratio)} | "
        f"{row.ratio.mean / row.ceiling:.1%} | {row.parasite_share.mean:.2%} | "
        f"{row.baseline_parasite_share.mean:.1%} |"
        for row in found.rows
    ]
    seeds = sorted({run.seed for run in found.runs})
    over = f"95 % confidence intervals over seeds {', '.join(map(str, seeds))}"
    if len(seeds) == 1:
        over = f"Seed {seeds[0]}"
    lines += ["", f"{over}. {_meter(found)}", "", f"Measured {current_machine_label()}.", ""]
    return "\n".join(lines)


def _meter(found: Sweep) -> str:
    """Describes the runs' energy targets and how energy was measured."""
    if not found.runs:
        return ""
    run = found.runs[0]
    return (
        f"Runs used {run.cores} cores, with {run.target_uj / 1e6 / run.cores:g} J per core for the "
        "market and the metered baseline and "
        f"{run.others_target_uj / 1e6 / run.cores:g} J per core for other schedulers. "
        f"Energy is {run.provenance}: {run.source}."
    )


def format_interval(value: Interval) -> str:
    """Formats a mean with its confidence interval.

    >>> from maxwell.lab.scheduler_comparison_result import Interval
    >>> format_interval(Interval(1.9731, 0.0124, 1.97, 3))
    '1.973 ± 0.012'
    """
    if value.half_width is None:
        return f"{value.mean:.3f}"
    return f"{value.mean:.3f} ± {value.half_width:.3f}"
