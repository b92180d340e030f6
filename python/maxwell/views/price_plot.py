"""Plots a run's price, balances, power and process exits as `prices.svg`.

The output is byte-for-byte reproducible for a given matplotlib version.
"""

# pyright: reportUnknownMemberType=false
# The keyword arguments of matplotlib's drawing methods have no types.

from __future__ import annotations

import threading
from collections import Counter
from contextlib import contextmanager
from io import BytesIO
from typing import TYPE_CHECKING, Any, Final, Literal, cast

import msgspec

from maxwell.records.run_metrics import ProcessRecord, RunRecord
from maxwell.units import NS_PER_S
from maxwell.util.user_file_io import write_file
from maxwell.views.column_fitting import short_name
from maxwell.views.event_log_replay import History, ProcessHistory
from maxwell.views.number_format import joules, seconds
from maxwell.views.status_text import outcome_label

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Sequence
    from pathlib import Path

    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

NAMED_MAX: Final = 10
"""Maximum number of processes with a colour and a legend entry. The rest are grey."""

UNLABELLED_MAX: Final = 200
"""Maximum number of grey lines; more are unreadable and add megabytes."""

WIDTH_IN: Final = 9.6
HEIGHT_IN: Final = 6.0

MARGINS: Final = {"left": 0.06, "right": 0.77, "top": 0.95, "bottom": 0.085, "hspace": 0.34}
"""Fixed margins, as fractions of the figure. Rounding in matplotlib's layout solver varies between
calls and would make the output non-reproducible.
"""

LEGEND_LEFT: Final = 0.785


COLOURS: Final = (
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#56b4e9",
    "#e69f00", "#7a4ea3", "#8c6d31", "#333333", "#b2182b",
)  # fmt: skip
"""The palette of Okabe and Ito, made for colour-blind readers, and four darker ones."""

INK: Final = "#2b2b2b"
FAINT: Final = "#b8b8b8"
GRID: Final = "#e6e6e6"
FAILED: Final = "#b2182b"

MARKERS: Final = {
    "finished": "o",
    "bankrupt": "X",
    "trapped": "v",
    "out_of_memory": "s",
    "deadline": "|",
    "killed": "D",
    "lost": "P",
}
"""End-of-line marker for each outcome."""

STYLE: Final = {
    "svg.hashsalt": "maxwell",
    "svg.fonttype": "none",
    "font.family": "DejaVu Sans",
    "font.size": 9.0,
    "axes.edgecolor": FAINT,
    "axes.labelcolor": INK,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 9.5,
    "axes.titlelocation": "left",
    "text.color": INK,
    "xtick.color": INK,
    "ytick.color": INK,
}

_SETTINGS_LOCK: Final = threading.Lock()
"""Matplotlib's settings are global, and several threads can save runs."""


class _Line(msgspec.Struct, frozen=True):
    """The data for one process's line in the balance plot."""

    record: ProcessRecord
    history: ProcessHistory

    @property
    def ended_ns(self) -> int:
        """Exit time from the event log, or from the process record if the exit was not logged."""
        died_ns = self.history.died_ns
        return self.record.died_ns if died_ns is None else died_ns

    @property
    def points(self) -> tuple[list[float], list[float]]:
        """Times in seconds and balances in joules, from process start to exit."""
        samples = self.history.samples
        times = [sample.t_ns / NS_PER_S for sample in samples]
        balances = [sample.balance_credits / 1e6 for sample in samples]
        if self.history.spawned_ns is not None and self.history.funds_credits:
            times.insert(0, self.history.spawned_ns / NS_PER_S)
            balances.insert(0, self.history.funds_credits / 1e6)
        if self.history.died_ns is not None and times:
            times.append(self.history.died_ns / NS_PER_S)
            # The final balance is zero after bankruptcy, and otherwise the refund.
            left = 0 if self.record.outcome == "bankrupt" else self.record.returned_credits
            balances.append(left / 1e6)
        return times, balances


def save_prices(path: Path, history: History, record: RunRecord) -> None:
    """Plots a run and writes the SVG file atomically, or raises OSError."""
    write_file(path, prices_svg(history, record))


@contextmanager
def default_plot_settings() -> Generator[None]:
    """Suspends the settings of a notebook, of which `text.usetex` could make a plot fail."""
    import matplotlib as mpl

    defaults = cast("dict[Any, Any]", mpl.rcParamsDefault)
    with (
        _SETTINGS_LOCK,
        mpl.rc_context({key: defaults[key] for key in defaults if key != "backend"}),
    ):
        yield


@contextmanager
def drawing(
    width_in: float, height_in: float, layout: Literal["constrained"] | None = None
) -> Generator[Figure]:
    """Yields a figure. Call `as_svg` within the block, in which Maxwell's style applies."""
    import matplotlib as mpl
    from matplotlib.backends.backend_svg import FigureCanvasSVG
    from matplotlib.figure import Figure

    with mpl.rc_context(cast("dict[Any, Any]", STYLE)):
        figure = Figure(figsize=(width_in, height_in), layout=layout)
        FigureCanvasSVG(figure)
        yield figure


def as_svg(figure: Figure, bounds: Literal["tight"] | None = None) -> bytes:
    """Renders a figure without a date, so that the result is reproducible."""
    buffer, metadata = BytesIO(), {"Date": None, "Creator": "Maxwell"}
    figure.savefig(buffer, format="svg", bbox_inches=bounds, metadata=metadata)
    return buffer.getvalue()


def prices_svg(history: History, record: RunRecord) -> bytes:
    """Plots a run as SVG. An empty history produces empty axes."""
    with drawing(WIDTH_IN, HEIGHT_IN) as figure:
        _draw(figure, history, record)
        return as_svg(figure)


def _draw(figure: Figure, history: History, record: RunRecord) -> None:
    """Draws the three panels, which share their time axis."""
    grid = figure.add_gridspec(3, 1, height_ratios=(1.0, 2.4, 0.8), **MARGINS)
    balances = figure.add_subplot(grid[1])
    price = figure.add_subplot(grid[0], sharex=balances)
    power = figure.add_subplot(grid[2], sharex=balances)
    lines = [_Line(process, history.process(process.name)) for process in record.processes]
    end_s = max(record.wall_ns, history.end_ns, 1) / NS_PER_S
    _draw_price(price, history, record)
    _draw_balances(balances, lines)
    _draw_power(power, history)
    _mark_failures(balances, (price, balances, power), lines)
    for axes in (price, balances, power):
        axes.set_xlim(0, end_s)
        axes.grid(axis="y", color=GRID, linewidth=0.7)
        axes.set_axisbelow(True)
        axes.tick_params(length=2.5)
    for axes in (price, balances):
        axes.tick_params(labelbottom=False)
    power.set_xlabel("elapsed time [s]")
    _draw_legend(
        figure, _labelled_lines(lines), _unlabelled_summary(lines) if len(lines) > NAMED_MAX else ""
    )


def _draw_price(axes: Axes, history: History, record: RunRecord) -> None:
    """Draws the mean price of each epoch, on a logarithmic axis when it spikes."""
    # Each sample describes the epoch that ends at its timestamp.
    times = [0.0, *(sample.t_ns / NS_PER_S for sample in history.node)]
    prices = [sample.price_ppm / 1e6 for sample in history.node]
    axes.step(times, [*prices[:1], *prices] or [1.0], where="pre", color=INK, linewidth=1.0)
    axes.axhline(1.0, color=FAINT, linewidth=0.8, linestyle=(0, (4, 3)))
    mean = record.price_mean_ppm / 1e6
    axes.set_title(f"price [credits per µJ]: mean {mean:.3f}, base price 1 (dashed)")
    top = max(prices, default=1.0)
    if top > 20:
        axes.set_yscale("log")
        axes.set_ylim(0.8, top * 1.3)
    else:
        axes.set_ylim(0, max(top * 1.1, 1.5))


def _draw_balances(axes: Axes, lines: Sequence[_Line]) -> None:
    """Plots the balance of each process over time.

    Processes listed in the legend are drawn in colour, on top of the others.
    """
    labelled = _labelled_lines(lines)
    names = {line.record.name for line in labelled}
    others = [line for line in lines if line.record.name not in names]
    for line in others[:UNLABELLED_MAX]:
        times, balances = line.points
        axes.plot(times, balances, color=FAINT, linewidth=0.6, alpha=0.7)
    for index, line in enumerate(labelled):
        times, balances = line.points
        colour = COLOURS[index % len(COLOURS)]
        axes.plot(times, balances, color=colour, linewidth=1.4)
        if times and line.history.died_ns is not None:
            axes.plot(
                times[-1:],
                balances[-1:],
                marker=MARKERS.get(line.record.outcome, "o"),
                color=colour,
                markersize=7,
                markeredgecolor="white",
                markeredgewidth=0.8,
                linestyle="none",
                clip_on=False,
                zorder=5,
            )
    axes.set_title("balance [J]: markers show exits, ✕ marks a bankruptcy")
    axes.set_ylim(bottom=0)


def _draw_power(axes: Axes, history: History) -> None:
    times = [0.0, *(sample.t_ns / NS_PER_S for sample in history.node)]
    watts = [sample.power_mw / 1e3 for sample in history.node]
    steps = [*watts[:1], *watts] or [0.0]
    axes.fill_between(times, steps, step="pre", color="#f0c987", linewidth=0)
    axes.set_title("node power [W]")
    axes.set_ylim(0, max(max(watts, default=0.0) * 1.15, 1.0))


def _mark_failures(balances: Axes, panels: Iterable[Axes], lines: Sequence[_Line]) -> None:
    """Marks each process failure with a vertical line, or an axis tick if there are many."""
    times = [
        line.history.died_ns / NS_PER_S
        for line in lines
        if line.history.died_ns is not None and line.record.outcome not in {"finished", "deadline"}
    ]
    if len(times) > NAMED_MAX:
        balances.plot(
            times,
            [0.0] * len(times),
            marker="|",
            markersize=7,
            color=FAILED,
            linestyle="none",
            alpha=0.7,
            clip_on=False,
            transform=balances.get_xaxis_transform(),
        )
        return
    for axes in panels:
        for time in times:
            axes.axvline(time, color=FAILED, linewidth=0.7, alpha=0.45, linestyle=(0, (2, 2)))


def _labelled_lines(lines: Sequence[_Line]) -> list[_Line]:
    """Returns the `NAMED_MAX` processes that used the most energy, in fleet order."""
    by_energy = sorted(lines, key=lambda line: -line.record.energy_uj)[:NAMED_MAX]
    names = {line.record.name for line in by_energy}
    return [line for line in lines if line.record.name in names]


def _unlabelled_summary(lines: Sequence[_Line]) -> str:
    """Summarises, by outcome, the processes that have no legend entry."""
    names = {line.record.name for line in _labelled_lines(lines)}
    counts = Counter(outcome_label(line.record) for line in lines if line.record.name not in names)
    parts = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
    return f"{counts.total()} more: {parts}"


def _draw_legend(figure: Figure, labelled: Sequence[_Line], others: str) -> None:
    """Draws the legend with each process's name, outcome, exit time and energy."""
    from matplotlib.lines import Line2D

    handles: list[Line2D] = []
    labels: list[str] = []
    for index, line in enumerate(labelled):
        process = line.record
        marker = MARKERS.get(process.outcome, "o")
        colour = COLOURS[index % len(COLOURS)]
        handles.append(
            Line2D([], [], color=colour, marker=marker, markeredgecolor="white", markersize=7)
        )
        outcome = outcome_label(process)
        labels.append(
            f"{short_name(process.name, 24)}\n{outcome} at {seconds(line.ended_ns / NS_PER_S)}, "
            f"{joules(process.energy_uj)}"
        )
    if others:
        handles.append(Line2D([], [], color=FAINT, linewidth=0.8))
        labels.append(others.replace(": ", "\n", 1).replace(", ", "\n"))
    if handles:
        figure.legend(
            handles,
            labels,
            loc="center left",
            bbox_to_anchor=(LEGEND_LEFT, 0.5),
            bbox_transform=figure.transFigure,
            frameon=False,
            fontsize=7.5,
            handlelength=1.6,
            labelspacing=0.7,
        )
