"""Tells the course of a simulation in a short table and a few sentences."""

from __future__ import annotations

from math import exp, isfinite
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.lab.heat.sim.metric_targets import TARGETS
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.lab.heat.sim.engine import SimConfig, Simulation
    from maxwell.lab.heat.sim.metrics import HeatReport

TIMELINE_TITLES: Final = ("time", "temperature", "load", "price", "others' median price")
_AFTER_FAULT_S: Final = (0, 3, 6, 9, 12, 15, 20, 30, 60)
"""The times of the table's rows, which also include the end."""


def introduction(config: SimConfig, report: HeatReport) -> str:
    """Describes the cluster and its scenario."""
    return (
        f"{report.nodes:,} simulated nodes run {format_count(report.processes, 'job')}. "
        f"Scenario {report.scenario}, from {config.scenario.settle_s} s: {config.scenario.about}."
    )


def timeline(simulation: Simulation) -> tuple[str, list[tuple[str, ...]]]:
    """Returns a caption and rows that follow the node that got hottest, of those that fail."""
    fault_s = simulation.config.scenario.settle_s
    series = [sample for sample in simulation.metrics.series if sample[0] >= fault_s]
    peaks_c = np.max([temperatures_c for _, temperatures_c, _, _ in series], axis=0)
    node = max(simulation.failing or range(len(peaks_c)), key=lambda index: peaks_c[index])
    rows = [
        (
            f"{time_s:.0f} s",
            f"{temperatures_c[node]:.0f} °C",
            f"{abs(loads_w[node]):.0f} W",
            _price_text(float(ln_prices[node])),
            _price_text(float(np.median(np.delete(ln_prices, node)))),
        )
        for time_s, temperatures_c, ln_prices, loads_w in series
        if time_s - fault_s in _AFTER_FAULT_S or time_s == series[-1][0]
    ]
    kind = "failing node" if simulation.failing else "node"
    return f"The hottest {kind}, and the price that it asks for a joule (1 is the cost):", rows


def _price_text(ln_price: float) -> str:
    return f"{exp(ln_price):.2f}" if isfinite(ln_price) else "closed"


def conclusions(config: SimConfig, report: HeatReport) -> Iterator[str]:
    """Says whether load moved away in time, what that cost, and which targets were missed."""
    if report.distress_after_fault_s is not None:
        text = f"Evacuation was under way {report.distress_after_fault_s:g} s after the fault"
        if report.informed16_s is not None:
            text += (
                f", and gossip spread the first alarm within {1_000 * report.informed16_s:.0f} ms"
            )
        yield f"{text}."
    if report.shed90_after_fault_s is not None:
        shed_s = report.shed90_after_fault_s
        yield f"Each failing node had shed 90 % of its load {shed_s:g} s after the fault."
    elif config.scenario.fails:
        yield "Not every failing node shed 90 % of its load."
    yield (
        f"Forced moves: {report.evacuations:,}. Jobs left paused: {report.frozen_at_end:,}. "
        f"The cluster did {100 * report.work_kept_ratio:.2f} % of its work."
    )
    yield _temperature_text(report)
    missed = [name for name, target in TARGETS.items() if target.is_missed(name, report)]
    if missed:
        yield f"Missed targets: {', '.join(missed)}."


def _temperature_text(report: HeatReport) -> str:
    peak = f"{max(report.peak_failing_c, report.peak_absorber_c):.1f} °C"
    limit = f"the limit of {report.trip_c:g} °C"
    if report.node_seconds_above_trip:
        above_s = report.node_seconds_above_trip
        return f"Nodes overheated: they reached {peak}, and spent {above_s:g} s above {limit}."
    nodes = "node" if report.peak_liar_c is None else "honest node"
    return f"No {nodes} overheated: the hottest reached {peak}, against {limit}."
