"""Ablation study of thermal pricing: identical failures under five policies.

Reports means with 95 % confidence intervals (Student's t) and each policy's difference from a
baseline that uses only forced evacuation. Differences compare runs with the same seed, which
cancels the variation between seeds. The results are in docs/design/heat.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.lab.confidence import half_width
from maxwell.lab.heat.sim.policy import ABLATION
from maxwell.lab.heat.sim.run import run_config, sim_config

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from maxwell.lab.heat.sim.metrics import HeatReport

UTILISATIONS: Final = (0.65, 0.75, 0.85, 0.90)
FAIL_RATIO: Final = 0.05
"""The fraction of nodes that fail."""
REFERENCE: Final = "forced-only"


class Interval(msgspec.Struct, frozen=True):
    """A mean and the half-width of its 95 % confidence interval."""

    mean: float
    half: float
    count: int


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """Ablation results for one policy at one utilisation."""

    utilisation: float
    policy: str
    value_kept_ratio: Interval
    value_lost_vs_forced: Interval
    """Value retained minus that under forced evacuation alone, paired by seed."""
    shed90_after_fault_s: Interval
    never_shed: int
    peak_failing_c: Interval
    peak_failing_max_c: float
    peak_absorber_max_c: float
    refusals: Interval
    frozen: Interval
    moves_per_process_min: Interval


def interval(values: Sequence[float]) -> Interval:
    """Returns the mean of `values` and the half-width of its 95 % confidence interval.

    >>> interval([1.0, 2.0, 3.0]).mean
    2.0
    """
    count = len(values)
    if count == 0:
        return Interval(float("nan"), float("nan"), 0)
    mean = sum(values) / count
    if count == 1:
        return Interval(mean, float("inf"), 1)
    return Interval(round(mean, 6), round(half_width(values), 6), count)


def run_ablation(
    *,
    nodes: int = 40,
    seeds: int = 20,
    scenario: str = "fan-death",
    progress: Callable[[str], None] | None = None,
) -> Iterator[Row]:
    """Runs the ablation and yields one row per policy and utilisation.

    Args:
        seeds: number of seeds, starting from 1.
        progress: called with a status message before each row is computed.
    """
    for utilisation in UTILISATIONS:
        reports: dict[str, list[HeatReport]] = {policy: [] for policy in ABLATION}
        for policy in ABLATION:
            if progress is not None:
                progress(f"utilisation {utilisation:.2f}, {policy}, {seeds} seeds")
            for seed in range(1, seeds + 1):
                config = sim_config(
                    nodes=nodes, scenario=scenario, policy=policy, seed=seed,
                    utilisation=utilisation, fail_ratio=FAIL_RATIO,
                )  # fmt: skip
                reports[policy].append(run_config(config)[0])
        for policy in ABLATION:
            yield _row(utilisation, policy, reports[policy], reports[REFERENCE])


def _row(utilisation: float, policy: str, reports: list[HeatReport], base: list[HeatReport]) -> Row:
    shed = [r.shed90_after_fault_s for r in reports if r.shed90_after_fault_s is not None]
    paired = [a.value_kept_ratio - b.value_kept_ratio for a, b in zip(reports, base, strict=True)]
    return Row(
        utilisation=utilisation,
        policy=policy,
        value_kept_ratio=interval([r.value_kept_ratio for r in reports]),
        value_lost_vs_forced=interval(paired),
        shed90_after_fault_s=interval(shed),
        never_shed=len(reports) - len(shed),
        peak_failing_c=interval([r.peak_failing_c for r in reports]),
        peak_failing_max_c=max(r.peak_failing_c for r in reports),
        peak_absorber_max_c=max(r.peak_absorber_c for r in reports),
        refusals=interval([r.refusals for r in reports]),
        frozen=interval([r.frozen_distress + r.frozen_price for r in reports]),
        moves_per_process_min=interval([r.moves_per_process_min for r in reports]),
    )
