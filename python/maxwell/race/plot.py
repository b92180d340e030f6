"""Plots the best value of a race against the energy used, as `race.svg`."""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.race.result import RaceResult

LOG_SCALE_RATIO: Final = 20
"""Positive values that span more than this ratio are plotted on a logarithmic axis."""


def race_svg(result: RaceResult) -> bytes:
    """Renders a race that has at least one value. Each colour is a trial that held the lead."""
    from maxwell.views.price_plot import COLOURS, FAINT, GRID, INK, as_svg, drawing

    points = result.improvements
    joules = [point.race_energy_uj / 1e6 for point in points]
    values = [point.value for point in points]
    with drawing(7.2, 4.0, layout="constrained") as figure:
        axes = figure.subplots()
        axes.step(
            [*joules, result.energy_uj / 1e6], [*values, values[-1]], where="post", color=FAINT
        )
        latest_leaders = list(dict.fromkeys(point.trial for point in reversed(points)))
        for name, colour in zip(latest_leaders, COLOURS, strict=False):
            own = [number for number, point in enumerate(points) if point.trial == name]
            axes.scatter(
                [joules[n] for n in own], [values[n] for n in own], 14, colour, label=name, zorder=3
            )
        if result.target is not None:
            axes.axhline(result.target, color=INK, linestyle=":", linewidth=1, label="target")
        if min(values) > 0 and max(values) > LOG_SCALE_RATIO * min(values):
            axes.set_yscale("log")
        axes.set_xlim(left=0)
        axes.set_xlabel("energy used by all trials (J)")
        axes.set_ylabel("best value")
        axes.grid(color=GRID, linewidth=0.7)
        axes.legend(frameon=False)
        return as_svg(figure)
