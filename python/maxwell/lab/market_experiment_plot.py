"""Plots an experiment's result (`Finding`) with one bar chart per selected column.

The output is reproducible for a given matplotlib version.
"""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.lab.market_experiment_report import format_figure
from maxwell.views.price_plot import COLOURS, GRID, as_svg, drawing

if TYPE_CHECKING:
    from maxwell.lab.market_experiment_report import Finding

WIDTH_IN: Final = 9.6
ROW_IN: Final = 0.3


def figure_svg(finding: Finding) -> bytes:
    """Renders an experiment's result as SVG bar charts."""
    drawn = [number for number, column in enumerate(finding.columns) if column.drawn]
    names = [row.name for row in finding.rows]
    with drawing(WIDTH_IN, 0.9 + ROW_IN * len(names), layout="constrained") as figure:
        panels = figure.subplots(1, len(drawn), sharey=True, squeeze=False)[0]
        for place, (axes, number) in enumerate(zip(panels, drawn, strict=True)):
            values = [row.figures[number] or 0.0 for row in finding.rows]
            errors = _error_bars(finding, number, values)
            colour, form = COLOURS[place % len(COLOURS)], finding.columns[number].form
            bars = axes.barh(names, values, xerr=errors, color=colour, height=0.6)
            labels = [format_figure(row.figures[number], form) for row in finding.rows]
            axes.bar_label(bars, labels, padding=2)
            axes.set_title(finding.columns[number].title)
            axes.margins(x=0.18)
            axes.grid(axis="x", color=GRID, linewidth=0.7)
            axes.set_axisbelow(True)
        panels[0].invert_yaxis()
        return as_svg(figure)


def _error_bars(finding: Finding, column: int, values: list[float]) -> list[list[float]] | None:
    """Returns the distances from the values to their lower bounds, and to their upper bounds."""
    pairs = [(row.interval(column), value) for row, value in zip(finding.rows, values, strict=True)]
    if not any(bounds for bounds, _ in pairs):
        return None
    return [
        [abs(bounds[end] - value) if bounds else 0.0 for bounds, value in pairs] for end in (0, 1)
    ]
