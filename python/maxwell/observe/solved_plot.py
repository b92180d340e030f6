"""Plots the solved tasks of a batch against its cost, as `solved.svg`."""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

from io import BytesIO
from itertools import cycle
from typing import TYPE_CHECKING, Any, cast
from warnings import catch_warnings

import matplotlib as mpl
from matplotlib.backends.backend_svg import FigureCanvasSVG
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from maxwell.observe.batch_explanation import step_label
from maxwell.observe.batch_scores import score_text
from maxwell.observe.price_plot import COLOURS, FAINT, GRID, INK, STYLE

if TYPE_CHECKING:
    from collections.abc import Callable

    from matplotlib.axes import Axes

    from maxwell.api.models import BatchProgress


def solved_svg(progress: BatchProgress) -> bytes:
    """Renders the curve, with a colour for each step. Without dollars, the cost is energy."""
    return render_svg(lambda axes: _draw(axes, progress), size_in=(7.2, 4.0))


def render_svg(
    draw: Callable[[Axes], None], *, size_in: tuple[float, float], has_outside_text: bool = False
) -> bytes:
    """Renders a plot of a batch, in which user text is never read as a formula.

    With `has_outside_text`, the image grows to hold that text, and the axes keep their size.
    """
    style = cast("dict[Any, Any]", {**STYLE, "text.parse_math": False})
    with mpl.rc_context(style), catch_warnings(action="ignore"):  # The font may lack a glyph.
        figure = Figure(figsize=size_in, layout=None if has_outside_text else "constrained")
        FigureCanvasSVG(figure)
        draw(figure.subplots())
        buffer = BytesIO()
        figure.savefig(
            buffer,
            format="svg",
            bbox_inches="tight" if has_outside_text else None,
            metadata={"Date": None, "Creator": "Maxwell"},
        )
    return buffer.getvalue()


def _draw(axes: Axes, progress: BatchProgress) -> None:
    points = progress.curve
    has_dollars = any(point.cost_microusd for point in points)
    costs = [(p.cost_microusd if has_dollars else p.energy_uj) / 1e6 for p in points]
    labels = [step_label(progress, step) for step in range(len(progress.steps))]
    axes.step([0, *costs], [0, *(p.solved for p in points)], where="post", color=FAINT)
    for (step, label), colour in zip(enumerate(labels or ["attempts"]), cycle(COLOURS)):
        if own := [number for number, point in enumerate(points) if point.step == step]:
            solved = [points[n].solved for n in own]
            axes.scatter([costs[n] for n in own], solved, 14, colour, label=label, zorder=3)
    count = progress.count - progress.skipped
    label = "all tasks that were not skipped" if progress.skipped else "all tasks"
    axes.axhline(count, color=INK, linestyle=":", linewidth=1, label=label)
    axes.set_title(score_text(progress), fontsize="medium", loc="left")
    axes.set_xlim(left=0)
    axes.set_ylim(0, count * 1.05)
    axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_xlabel("cost of model calls (USD)" if has_dollars else "energy (J)")
    axes.set_ylabel("solved tasks")
    axes.grid(color=GRID, linewidth=0.7)
    axes.legend(frameon=False, loc="lower right")
