"""Benchmarks the fraction of cell CPU time spent on auctions and settlement.

The main case has 1,000 processes and 100 µs slices. For timed modules, the target is at most 0.3 %
with 100 processes and no more than counted modules with 1,000. `metering.py` covers the slowdown of
the guests themselves.

Equally funded busy loops run once briefly and once for longer; subtracting the two cancels startup
and exit costs. Guest time is the billed slice time. Cell time comes from both thread clocks and OS
process accounting. The parent is unpinned, as usual. A calibration run sizes the quantum so that
ten quanta average 100 µs. Repetitions are pooled instead of taking the best, because speed drift
can bias a difference in either direction.

`python benches/market_cost.py [--smoke]`
"""

from __future__ import annotations

from functools import reduce
from typing import TYPE_CHECKING

from harness import emit, note, parse_options
from harness.market import CellTotals, counted_slices, steady

if TYPE_CHECKING:
    from collections.abc import Sequence

PROCESSES = 1_000
SLICE_US = 100
SHORT_S = 1
LONG_S = 8
BLOCKS = 2
TARGET_RATIO = 0.01

RUNNABLE = (100, 1_000)
TIMED_RATIO_MAX = 0.003


def report(cells: int, differences: Sequence[CellTotals], wholes: Sequence[CellTotals]) -> None:
    """Prints the results pooled over all repetitions."""
    pooled = reduce(CellTotals.plus, differences)
    whole = reduce(CellTotals.plus, wholes)
    of = f"_{cells}_cell" + ("s" if cells > 1 else "")
    on = of.replace("_", " ")
    emit(
        f"market_cost{of}",
        pooled.cost_ratio,
        "ratio",
        what=f"scheduler share of CPU time,{on}",
        target=TARGET_RATIO,
        more={
            "with_births_and_deaths": round(whole.cost_ratio, 5),
            "blocks": [round(sums.cost_ratio, 5) for sums in differences],
        },
    )
    emit(
        f"market_cost_by_os_clock{of}",
        pooled.os_cost_ratio,
        "ratio",
        what=f"scheduler share by the OS clock,{on}",
        more={"blocks": [round(sums.os_cost_ratio, 5) for sums in differences]},
    )
    emit(
        f"market_turn{of}",
        (pooled.cpu_ns - pooled.slice_ns) / pooled.slices,
        "ns",
        what=f"scheduler time per slice,{on}",
        peer="mean slice",
        peer_value=pooled.slice_ns / pooled.slices,
    )


def compare_meterings(runnable: int, seconds: tuple[float, float], blocks: int) -> None:
    """Compares auction and settlement overhead for timed and counted modules."""
    sums: dict[str, CellTotals] = {}
    for metering in ("timed", "counted"):
        note(f"market cost: {runnable} {metering} processes")
        keys = {"metering": metering}
        found, _ = steady(seconds, blocks=blocks, cells=1, processes=runnable, slices=keys)
        sums[metering] = reduce(CellTotals.plus, found)
    is_few = runnable == min(RUNNABLE)
    emit(
        f"market_cost_timed_{runnable}",
        sums["timed"].cost_ratio,
        "ratio",
        what=f"scheduler share, {runnable:,} timed modules on one cell",
        target=TIMED_RATIO_MAX if is_few else None,
        times_peer=None if is_few else 1,
        peer="counted",
        peer_value=sums["counted"].cost_ratio,
        more={f"{name}_by_os_clock": round(one.os_cost_ratio, 5) for name, one in sums.items()}
        | {f"{name}_slice_us": one.slice_ns // one.slices // 1_000 for name, one in sums.items()},
    )


def main() -> None:
    options = parse_options(__doc__ or "")
    slices = counted_slices(SLICE_US, processes=PROCESSES, tries=not options.smoke)
    processes = 20 if options.smoke else PROCESSES
    seconds = (0.3, 0.6) if options.smoke else (SHORT_S, LONG_S)
    blocks = 1 if options.smoke else BLOCKS
    for cells in (1,) if options.smoke else (1, 2):
        note(f"market cost: {processes} processes on {cells} cell(s), {blocks} time(s)")
        differences, wholes = steady(
            seconds, blocks=blocks, cells=cells, processes=processes, slices=slices
        )
        report(cells, differences, wholes)
    for runnable in (20,) if options.smoke else RUNNABLE:
        compare_meterings(runnable, seconds, blocks)


if __name__ == "__main__":
    main()
