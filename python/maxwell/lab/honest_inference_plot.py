"""Plots guest balances and energy use for the honest-inference experiment.

The output is byte-for-byte reproducible for a given matplotlib version.
"""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.lab.honest_inference_experiment import KINDS
from maxwell.views.price_plot import COLOURS, FAINT, as_svg, drawing

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from maxwell.lab.honest_inference_experiment import InferenceGuestResult, ThinkerVsMiner

WIDTH_IN: Final = 9.6
HEIGHT_IN: Final = 4.2
MARGINS: Final = {"left": 0.07, "right": 0.985, "top": 0.91, "bottom": 0.125, "wspace": 0.22}
_J: Final = 1e6


def figure_svg(result: ThinkerVsMiner) -> bytes:
    """Renders an SVG with balances on the left and the energy breakdown on the right."""
    with drawing(WIDTH_IN, HEIGHT_IN) as figure:
        grid = figure.add_gridspec(1, 2, **MARGINS)
        _draw_purses(figure.add_subplot(grid[0]), result)
        _draw_joules(figure.add_subplot(grid[1]), result)
        return as_svg(figure)


def _draw_purses(axes: Axes, result: ThinkerVsMiner) -> None:
    for index, kind in enumerate(KINDS):
        for number, guest in enumerate(result.of(kind)):
            axes.plot(
                [t_ns / 1e9 for t_ns, _ in guest.purse],
                [max(credits, 100) / _J for _, credits in guest.purse],
                color=COLOURS[index % len(COLOURS)],
                linewidth=1.2,
                label=kind if number == 0 else None,
            )
    axes.set_yscale("log")
    axes.set_title("balance until each guest exits (J)")
    axes.set_xlabel("time (s)")
    axes.legend(frameon=False, fontsize=8)


def _draw_joules(axes: Axes, result: ThinkerVsMiner) -> None:
    count = len(result.runs)
    below = [0.0] * len(KINDS)
    for label, colour, part in (
        ("guest code", FAINT, _own_uj),
        ("inferences", COLOURS[0], _inference_uj),
        ("proving and verification", COLOURS[1], _proof_uj),
    ):
        sums = [sum(part(guest) for guest in result.of(kind)) / count / _J for kind in KINDS]
        axes.bar(KINDS, sums, bottom=below, color=colour, width=0.5, label=label)
        below = [low + more for low, more in zip(below, sums, strict=True)]
    earned = [sum(g.earned_credits for g in result.of(kind)) / count / _J for kind in KINDS]
    axes.plot(KINDS, earned, color=COLOURS[2], marker="D", linewidth=0, label="earned")
    axes.set_title("mean energy used and credits earned per run (J)")
    axes.legend(frameon=False, fontsize=8)


def _own_uj(guest: InferenceGuestResult) -> int:
    return guest.energy_uj - guest.inference_uj - guest.proof_uj


def _inference_uj(guest: InferenceGuestResult) -> int:
    return guest.inference_uj


def _proof_uj(guest: InferenceGuestResult) -> int:
    return guest.proof_uj
