"""Plots the solved tasks of a batch against its cost, as `solved.svg`.

Every batch has this plot. Loading Matplotlib for it would take longer than a small batch does.
"""

from __future__ import annotations

import math
from itertools import cycle
from typing import TYPE_CHECKING, Final, NamedTuple
from xml.etree.ElementTree import Element, SubElement, tostring

from maxwell.batch.views.explanation import step_label
from maxwell.batch.views.scores import score_text
from maxwell.util.printable_text import escaped
from maxwell.views.price_plot import COLOURS, FAINT, GRID, INK

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress

_WIDTH: Final = 690
_HEIGHT: Final = 384
_LEFT: Final = 78
_RIGHT: Final = 660
_TOP: Final = 28
_BOTTOM: Final = 338
"""The edges of the axes, in pixels."""
_LINE_HEIGHT: Final = 17
_INTERVALS_MAX: Final = 7
_DOTTED: Final = {"stroke": INK, "stroke_dasharray": "1.5 2.5"}


class _Axis(NamedTuple):
    """Maps the integers from 0 to a little more than `largest` to the pixels from start to end."""

    largest: int
    start: int
    end: int

    def position(self, value: int) -> float:
        return round(self.start + (self.end - self.start) * value / (self.largest * 1.05), 1)

    def ticks(self) -> range:
        magnitude = 10 ** max(0, math.floor(math.log10(self.largest / _INTERVALS_MAX)))
        steps = (factor * magnitude for factor in (1, 2, 5, 10))
        step = next(step for step in steps if step * _INTERVALS_MAX >= self.largest)
        return range(0, self.largest + 1, step)


def solved_svg(progress: BatchProgress) -> bytes:
    """Renders the curve, with a colour for each step. Without dollars, the cost is energy."""
    points, count = progress.curve, progress.count - progress.skipped
    has_dollars = any(point.cost_microusd for point in points)
    costs = [point.cost_microusd if has_dollars else point.energy_uj for point in points]
    x_axis = _Axis(max([1, *costs]), _LEFT, _RIGHT)
    y_axis = _Axis(max(1, count), _BOTTOM, _TOP)

    size = {"width": str(_WIDTH), "height": str(_HEIGHT), "viewBox": f"0 0 {_WIDTH} {_HEIGHT}"}
    svg = Element("svg", size, xmlns="http://www.w3.org/2000/svg")
    _add(svg, "rect", width=_WIDTH, height=_HEIGHT, fill="white")
    plot = _add(svg, "g", font_family="DejaVu Sans, sans-serif", font_size=12, fill=INK)
    _add(plot, "text", score_text(progress), x=_LEFT, y=_TOP - 10)
    _draw_axes(plot, x_axis, y_axis, "cost of model calls (USD)" if has_dollars else "energy (J)")
    _add(plot, "path", d=f"M{_LEFT} {y_axis.position(count)}H{_RIGHT}", **_DOTTED)

    places = [
        (x_axis.position(cost), y_axis.position(point.solved))
        for cost, point in zip(costs, points, strict=True)
    ]
    stairs = "".join(f"H{x}V{y}" for x, y in places)
    _add(plot, "path", d=f"M{_LEFT} {_BOTTOM}{stairs}", fill="none", stroke=FAINT, stroke_width=2)
    for (x, y), point in zip(places, points, strict=True):
        _add(plot, "circle", cx=x, cy=y, r=3, fill=COLOURS[point.step % len(COLOURS)])
    _draw_legend(plot, progress)
    return tostring(svg, encoding="utf-8", xml_declaration=True)


def _draw_axes(plot: Element, x_axis: _Axis, y_axis: _Axis, cost_label: str) -> None:
    for tick in x_axis.ticks():
        x, label = x_axis.position(tick), f"{tick / 1e6:,.6f}".rstrip("0").rstrip(".")
        _add(plot, "path", d=f"M{x} {_TOP}V{_BOTTOM}", stroke=GRID)
        _add(plot, "text", label, x=x, y=_BOTTOM + _LINE_HEIGHT, text_anchor="middle")
    for tick in y_axis.ticks():
        y = y_axis.position(tick)
        _add(plot, "path", d=f"M{_LEFT} {y}H{_RIGHT}", stroke=GRID)
        _add(plot, "text", f"{tick:,}", x=_LEFT - 6, y=y, dy=4, text_anchor="end")
    _add(plot, "path", d=f"M{_LEFT} {_TOP}V{_BOTTOM}H{_RIGHT}", fill="none", stroke=FAINT)
    _add(plot, "text", cost_label, x=(_LEFT + _RIGHT) / 2, y=_HEIGHT - 10, text_anchor="middle")
    upright = f"translate(14 {(_TOP + _BOTTOM) / 2}) rotate(-90)"
    _add(plot, "text", "solved tasks", transform=upright, text_anchor="middle")


def _draw_legend(plot: Element, progress: BatchProgress) -> None:
    """Lists the entries upwards from the lower right corner."""
    labels = [step_label(progress, step) for step in range(len(progress.steps))] or ["attempts"]
    used_steps = {point.step for point in progress.curve}
    y = _BOTTOM - _LINE_HEIGHT
    total = "all tasks that were not skipped" if progress.skipped else "all tasks"
    _add(plot, "path", d=f"M{_RIGHT - 20} {y}h16", **_DOTTED)
    _add(plot, "text", total, x=_RIGHT - 26, y=y, dy=4, text_anchor="end")
    for (step, label), colour in reversed(list(zip(enumerate(labels), cycle(COLOURS)))):
        if step in used_steps:
            y -= _LINE_HEIGHT
            _add(plot, "circle", cx=_RIGHT - 12, cy=y, r=3, fill=colour)
            _add(plot, "text", label, x=_RIGHT - 26, y=y, dy=4, text_anchor="end")


def _add(parent: Element, tag: str, text: str = "", /, **attributes: str | float) -> Element:
    named = {name.replace("_", "-"): str(value) for name, value in attributes.items()}
    element = SubElement(parent, tag, named)
    element.text = escaped(text)
    return element
