"""Measures cell scheduling overhead using busy-loop guests."""

from __future__ import annotations

import resource
from typing import TYPE_CHECKING, NamedTuple

from harness import run_processes, spin_fuel_per_us

if TYPE_CHECKING:
    from collections.abc import Mapping

SLICE_QUANTA = 10
FUNDS_J = 1_000
"""Total guest funds: several times the cost of a long two-core run at twice the reserve."""


class CellTotals(NamedTuple):
    """CPU times and slice counts, summed over a run's cells."""

    cpu_ns: int
    slice_ns: int
    slices: int
    os_cpu_ns: int
    """CPU time of the run's child processes, including cells and module compilation."""

    def plus(self, other: CellTotals) -> CellTotals:
        """Returns the sum, field by field."""
        return CellTotals(*(a + b for a, b in zip(self, other, strict=True)))

    def minus(self, other: CellTotals) -> CellTotals:
        """Returns the difference, field by field."""
        return CellTotals(*(a - b for a, b in zip(self, other, strict=True)))

    @property
    def cost_ratio(self) -> float:
        """Fraction of cell CPU time spent outside guest slices, by thread clocks."""
        return (self.cpu_ns - self.slice_ns) / self.cpu_ns

    @property
    def os_cost_ratio(self) -> float:
        """Fraction of CPU time spent outside guest slices, by OS process accounting."""
        return (self.os_cpu_ns - self.slice_ns) / self.os_cpu_ns


def children_cpu_ns() -> int:
    """Returns the CPU time of all exited child processes."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round((usage.ru_utime + usage.ru_stime) * 1e9)


def run_loops(
    seconds: float, *, cells: int, processes: int, seed: int, slices: Mapping[str, object]
) -> CellTotals:
    """Runs equally funded busy loops. `slices` holds the node's slice settings."""
    before = children_cpu_ns()
    node = {
        "cells": cells,
        "budget": f"{FUNDS_J} J",
        "duration": f"{seconds} s",
        "seed": seed,
        **slices,
    }
    each = {"funds": f"{FUNDS_J // processes} J", "count": processes}
    spin = {"name": "spin", "module": "samples:spin.wasm", **each}
    report = run_processes(node, [spin])
    ended = children_cpu_ns() - before
    cells_of = report.record.cells
    return CellTotals(
        sum(cell.cpu_ns for cell in cells_of),
        sum(cell.slice_ns for cell in cells_of),
        sum(cell.slices for cell in cells_of),
        ended,
    )


def steady(
    seconds: tuple[float, float],
    *,
    blocks: int,
    cells: int,
    processes: int,
    slices: Mapping[str, object],
) -> tuple[list[CellTotals], list[CellTotals]]:
    """Runs `blocks` pairs of short and long busy-loop fleets.

    Returns:
        The long-minus-short differences, in which startup and exit costs cancel, and the totals of
            the long runs.
    """
    differences: list[CellTotals] = []
    totals: list[CellTotals] = []
    for block in range(blocks):
        short, long = (
            run_loops(s, cells=cells, processes=processes, seed=block + 1, slices=slices)
            for s in seconds
        )
        differences.append(long.minus(short))
        totals.append(long)
    return differences, totals


def counted_slices(slice_us: int, *, processes: int, tries: bool) -> dict[str, object]:
    """Returns node settings that give fuel-counted loops a mean slice of `slice_us`.

    Args:
        processes: number of competing loops.
        tries: calibrate with a trial run, because cold caches slow down each slice.
    """
    guess = max(1_000, round(spin_fuel_per_us() * slice_us / SLICE_QUANTA))
    keys: dict[str, object] = {"quantum_fuel": guess, "slice_quanta": SLICE_QUANTA}
    if tries:
        tried = run_loops(1, cells=1, processes=processes, seed=0, slices=keys)
        right = guess * slice_us * 1_000 * tried.slices / tried.slice_ns
        keys["quantum_fuel"] = max(1_000, round(right))
    return keys
