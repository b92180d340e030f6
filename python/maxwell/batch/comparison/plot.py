"""Plots the score of a varied batch's values against their cost, as `comparison.svg`."""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Final, Literal
from warnings import catch_warnings

import matplotlib as mpl
import msgspec
from matplotlib.ticker import NullFormatter, PercentFormatter, StrMethodFormatter

from maxwell.batch.comparison.text_format import group_labels
from maxwell.records.comparison import Estimate
from maxwell.units import format_count
from maxwell.util.printable_text import escaped
from maxwell.views.price_plot import COLOURS, GRID, as_svg, drawing

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.axes import Axes

    from maxwell.records.comparison import ComparedGroup, Comparison

POINTS_MAX: Final = 30
"""Three shapes in ten colours; more are unreadable."""
_STYLES: Final = tuple((shape, colour) for shape in "osD" for colour in COLOURS)
_NOTE_CHARS_MAX: Final = 110
_LOG_RATIO_MIN: Final = 100
"""Costs that differ by this factor get a logarithmic axis, which then has at least two ticks."""
_TICK_GAP_IN: Final = 0.65
"""Leaves room for a label such as 0.00025."""
_CHAR_WIDTH_IN: Final = 0.0744
"""The size of the text beside a point."""
_LINE_HEIGHT_IN: Final = 0.14

type _Cost = Literal["dollars", "joules", "rank"]
_COST_LABELS: Final[dict[_Cost, str]] = {
    "dollars": "cost of model calls per task (USD)",
    "joules": "energy per task (J)",
    "rank": "rank by score (the costs are unknown)",
}


class _Point(msgspec.Struct, frozen=True):
    rank: int
    label: str
    cost: float
    score: Estimate
    """Its mean grade, or without grades its share solved."""


class _Cluster(msgspec.Struct, frozen=True):
    """Points that are too close for a label each. The position is in inches."""

    x: float
    y: float
    ranks: list[int]

    @property
    def text(self) -> str:
        first, last = min(self.ranks), max(self.ranks)
        if len(self.ranks) > 2 and len(self.ranks) == last - first + 1:
            return f"{first}–{last}"
        return ", ".join(map(str, self.ranks))

    def covers(self, x: float, y: float) -> bool:
        """Returns whether a point to its right would touch its label."""
        width_in = (len(self.text) + 1) * _CHAR_WIDTH_IN
        return abs(y - self.y) < _LINE_HEIGHT_IN and x - self.x < width_in


def comparison_svg(comparison: Comparison, *, size_in: tuple[float, float] = (8.0, 5.2)) -> bytes:
    """Renders a point for each value, numbered by rank. Without dollars, the cost is energy."""
    with (
        drawing(*size_in) as figure,
        mpl.rc_context({"text.parse_math": False}),  # User text stays text.
        catch_warnings(action="ignore"),  # The font may lack a glyph.
    ):
        _draw(figure.subplots(), comparison)
        # The image grows to hold the text around the axes, which keep their size.
        return as_svg(figure, "tight")


def _draw(axes: Axes, comparison: Comparison) -> None:
    cost = _comparable_cost(comparison.groups[:POINTS_MAX])
    points = _points(comparison, cost)
    axes.set_xlabel(_COST_LABELS[cost])
    if any(group.grade for group in comparison.groups):
        axes.set_ylabel("mean grade, with its 95 % interval")
    else:
        axes.set_ylabel("share solved, with its 95 % interval")
        axes.set_ylim(-0.03, 1.03)
        axes.yaxis.set_major_formatter(PercentFormatter(1, symbol=" %"))
    axes.grid(color=GRID, linewidth=0.7)
    axes.set_axisbelow(True)
    title = f"Tasks: {comparison.compared_tasks:,} compared, {comparison.excluded_tasks:,} left out"
    if comparison.is_partial:
        title = f"Partial table: up to {format_count(comparison.compared_tasks, 'task')}"
    compared = sum(group.share is not None for group in comparison.groups)
    if len(points) < compared:
        title += f"; showing the best {len(points)} of {compared:,} values"
    axes.set_title(title)
    statements = comparison.pick.statements if comparison.pick else ()
    _draw_notes(axes, [*statements, *comparison.notes])
    if not points:
        axes.set_xticks([])
        return
    for point, (shape, colour) in zip(points, _STYLES, strict=False):
        axes.plot([point.cost] * 2, [point.score.low, point.score.high], "_-", c=colour, alpha=0.5)
        axes.plot(point.cost, point.score.value, shape, c=colour, label=point.label, zorder=3)
    _scale_costs(axes, [point.cost for point in points])
    if cost == "rank":
        axes.locator_params(axis="x", integer=True)
    _draw_ranks(axes, points)
    axes.legend(
        title=group_labels([comparison.columns])[0] if comparison.columns else None,
        alignment="left",
        frameon=False,
        loc="upper left",
        bbox_to_anchor=(1.02, 1.03),
    )


def _comparable_cost(groups: Sequence[ComparedGroup]) -> _Cost:
    if any(group.cost_microusd for group in groups):
        return "dollars"
    return "rank" if any(group.has_default_energy for group in groups) else "joules"


def _points(comparison: Comparison, cost: _Cost) -> list[_Point]:
    groups = comparison.groups[:POINTS_MAX]
    labels = group_labels([group.values for group in groups])
    points: list[_Point] = []
    for index, group in enumerate(groups):
        if group.share is not None:
            label = f"{index + 1}. {labels[index]}"
            if group.pick_state is not None:
                label += f" ({group.pick_state}, {format_count(group.tasks, 'task')})"
            total = (group.cost_microusd if cost == "dollars" else group.energy_uj) / 1e6
            x = index + 1 if cost == "rank" else total / group.runs
            points.append(_Point(index + 1, label, x, group.grade or group.share))
    return points


def _scale_costs(axes: Axes, costs: Sequence[float]) -> None:
    lowest, highest = min(costs), max(costs)
    if lowest and highest >= _LOG_RATIO_MIN * lowest:
        axes.set_xscale("log")
        axes.set_xlim(lowest / 1.5, highest * 2)
        axes.set_xlabel(f"{axes.get_xlabel()}, logarithmic")
        axes.xaxis.set_minor_formatter(NullFormatter())
    else:
        span = highest or 1
        axes.set_xlim(-0.02 * span, 1.12 * span)
        axes.locator_params(axis="x", nbins=int(axes.bbox.width / axes.figure.dpi / _TICK_GAP_IN))
    axes.xaxis.set_major_formatter(StrMethodFormatter("{x:,.9g}"))


def _draw_ranks(axes: Axes, points: Sequence[_Point]) -> None:
    """Numbers the points. Those that overlap share one label, which lists them from the left."""
    axes.autoscale_view()  # The positions need the final limits.
    to_inches = axes.transData + axes.figure.dpi_scale_trans.inverted()
    to_fraction = axes.figure.dpi_scale_trans + axes.transAxes.inverted()
    clusters: list[_Cluster] = []
    for point in sorted(points, key=lambda point: point.cost):
        x, y = map(float, to_inches.transform((point.cost, point.score.value)))
        if near := next((cluster for cluster in clusters if cluster.covers(x, y)), None):
            near.ranks.append(point.rank)
        else:
            clusters.append(_Cluster(x, y, [point.rank]))
    for cluster in clusters:
        corner = (cluster.x + _CHAR_WIDTH_IN / 2, cluster.y + _LINE_HEIGHT_IN / 2)
        x, y = map(float, to_fraction.transform(corner))
        axes.text(x, y, cluster.text, transform=axes.transAxes, fontsize=8, zorder=4)


def _draw_notes(axes: Axes, notes: Sequence[str]) -> None:
    text = "\n".join(textwrap.fill(escaped(note), _NOTE_CHARS_MAX, max_lines=3) for note in notes)
    axes.text(0, -0.14, text, transform=axes.transAxes, fontsize=7.5, va="top", linespacing=1.5)
