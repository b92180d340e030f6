"""Plots efficiency and wasted energy against the number of wasteful workloads (leeches).

The output is byte-for-byte reproducible for a given matplotlib version.
"""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.views.price_plot import COLOURS, FAINT, GRID, INK, as_svg, drawing

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from maxwell.lab.scheduler_comparison_sweep import Row, Sweep

WIDTH_IN: Final = 9.6
HEIGHT_IN: Final = 4.2
MARGINS: Final = {"left": 0.065, "right": 0.975, "top": 0.91, "bottom": 0.125, "wspace": 0.2}
MARKERS: Final = ("o", "s", "^", "D", "v", "P")


def figure_svg(sweep: Sweep) -> bytes:
    """Renders a sweep as SVG: efficiency ratios on the left, energy shares on the right."""
    with drawing(WIDTH_IN, HEIGHT_IN) as figure:
        grid = figure.add_gridspec(1, 2, **MARGINS)
        rows = _main_rows(sweep)
        _draw_ratios(figure.add_subplot(grid[0]), rows)
        _draw_shares(figure.add_subplot(grid[1]), rows)
        return as_svg(figure)


def _main_rows(sweep: Sweep) -> list[Row]:
    """Returns the rows for the kind of wasteful workload with the most data points to plot."""
    rows = list(sweep.rows)
    counts: dict[str, set[int]] = {}
    for row in rows:
        counts.setdefault(row.kind, set()).add(row.leeches)
    if not counts:
        return []
    main_kind = max(counts, key=lambda kind: len(counts[kind]))
    return [row for row in rows if row.kind == main_kind]


def _draw_ratios(axes: Axes, rows: list[Row]) -> None:
    """Plots the market's results per joule relative to each baseline.

    Also draws the theoretical maximum, N + 1 for N wasteful workloads per useful workload.
    """
    numbers = sorted({row.leeches for row in rows}) or [0, 1]
    axes.plot(
        numbers,
        [n + 1 for n in numbers],
        color=INK,
        linewidth=1.0,
        label="theoretical maximum, N + 1",
    )
    axes.plot(
        numbers,
        [0.9 * (n + 1) for n in numbers],
        color=FAINT,
        linewidth=1.0,
        linestyle=(0, (4, 3)),
        label="0.9 · (N + 1)",
    )
    for index, baseline in enumerate(dict.fromkeys(row.baseline for row in rows)):
        own = sorted((row for row in rows if row.baseline == baseline), key=lambda r: r.leeches)
        # Offset the series so that their markers do not overlap.
        shift = 0.07 * (index - 2)
        axes.errorbar(
            [row.leeches + shift for row in own],
            [row.ratio.mean for row in own],
            yerr=[row.ratio.half_width or 0.0 for row in own],
            color=COLOURS[index % len(COLOURS)],
            marker=MARKERS[index % len(MARKERS)],
            markersize=4,
            linewidth=0,
            elinewidth=1.0,
            label=f"against {baseline}",
        )
    axes.set_title("verified results per joule, relative to baseline")
    _finish(axes, numbers)


def _draw_shares(axes: Axes, rows: list[Row]) -> None:
    """Plots the share of energy that wasteful workloads use, for `market` and `metered` runs."""
    own = sorted((row for row in rows if row.baseline == "metered"), key=lambda r: r.leeches)
    numbers = [row.leeches for row in own] or [0, 1]
    for label, colour, values in (
        ("metered baseline", COLOURS[1], [row.baseline_parasite_share.mean for row in own]),
        ("market", COLOURS[0], [row.parasite_share.mean for row in own]),
    ):
        if own:
            shares = [100 * value for value in values]
            axes.plot(numbers, shares, color=colour, marker="o", markersize=4, label=label)
    axes.set_title("share of energy used by leeches (%)")
    axes.set_ylim(0, 100)
    _finish(axes, numbers)


def _finish(axes: Axes, numbers: list[int]) -> None:
    axes.set_xlabel("leeches per scientist, N")
    axes.set_xticks(numbers)
    axes.set_ylim(bottom=0)
    axes.grid(axis="y", color=GRID, linewidth=0.7)
    axes.set_axisbelow(True)
    axes.tick_params(length=2.5)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(frameon=False, fontsize=7.5, loc="upper left")
