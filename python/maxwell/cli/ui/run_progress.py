"""Progress display for a run: a live table, plain lines or no output."""

from __future__ import annotations

from collections import deque
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, Self

from maxwell.cli.ui.console import print_note, stderr_console
from maxwell.cli.ui.terminal_redraw import Screen
from maxwell.engine.runner.job_control import handle_suspend
from maxwell.units import NS_PER_S
from maxwell.views.number_format import joules, price, seconds, watts
from maxwell.views.status_text import exit_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.cli.options.output_flags import Settings
    from maxwell.engine.core.prepared_workload import Compiling
    from maxwell.engine.runner.reward_pricing_trial import TrialProgress
    from maxwell.records.heat_view import HeatView
    from maxwell.records.run_metrics import ProcessRecord, RunRecord
    from maxwell.records.status_snapshot import NodeView, ProcessView


REFRESH_NS: Final = 200_000_000
"""Interval between table redraws. Each takes 3 ms, or 1.5 % of one core in total."""

LINE_NS: Final = NS_PER_S
"""Interval between progress lines when there is no terminal."""

PRICES_MAX: Final = 240
"""Length of the price history in epochs (24 s)."""

ROWS_MAX: Final = 40
FRAME_ROWS: Final = 9
"""Terminal rows reserved for the header and footer."""


MEASURING: Final = "calibrating the energy model for this machine (first run only)"


class Observer:
    """Receives progress events from a run. This base class shows only the notices."""

    def on_measure(self) -> None:
        """Called when host calibration starts."""

    def on_compile(self, module: Compiling) -> None:
        """Called for each Wasm module that is compiled before the workloads start."""

    def on_progress(self, text: str) -> None:
        """Called for each step of building a VM's image or template."""

    def on_notice(self, text: str) -> None:
        """Called with a line that must stay visible, such as a published port's address."""
        print_note(text)

    def on_trial(self, trial: TrialProgress) -> None:
        """Called when a workload starts a trial run to determine a reward's price."""

    def on_view(self, view: NodeView) -> None:
        """Called with the node's state after each epoch (accounting interval)."""

    def on_end(self, record: RunRecord) -> None:
        """Called when the run finishes."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Stops the display and restores the terminal."""


class LineObserver(Observer):
    """Prints one progress line per second in which something changed, and one per process exit.

    `title` is printed only once the run starts, so a rejected fleet never shows it.
    """

    def __init__(self, title: str) -> None:
        self._title = title
        self._next_ns = LINE_NS
        self._exited: set[str] = set()
        self._status = ""

    def on_measure(self) -> None:
        print_note(MEASURING)

    def on_compile(self, module: Compiling) -> None:
        print_note(compiling(module))

    def on_progress(self, text: str) -> None:
        print_note(text)

    def on_trial(self, trial: TrialProgress) -> None:
        print_note(trial_message(trial))

    def on_view(self, view: NodeView) -> None:
        self._write_title(view.heat)
        self._print_exits(view.elapsed_ns, view.processes)
        if view.elapsed_ns >= self._next_ns:
            self._next_ns = (view.elapsed_ns // LINE_NS + 1) * LINE_NS
            from maxwell.views.process_tables import heat_text

            active = len(view.processes) - len(self._exited)
            status = (
                f"price {price(view.price_ppm)}  "
                f"power {watts(view.power_mw)}  processes {joules(view.energy.processes)}  "
                f"active {active} of {len(view.processes)}"
                + ("" if view.heat is None else f"  heat {heat_text(view.heat)}")
            )
            if status != self._status:
                print_note(f"{view.elapsed_ns / NS_PER_S:7.1f} s  {status}")
            self._status = status

    def on_end(self, record: RunRecord) -> None:
        """Prints process exits that occurred after the last epoch update."""
        self._write_title()
        self._print_exits(record.wall_ns, record.processes)

    def _write_title(self, heat: HeatView | None = None) -> None:
        if self._title:
            print_note(self._title + sensor_suffix(heat))
            self._title = ""

    def _print_exits(
        self, now_ns: int, processes: Sequence[ProcessView] | Sequence[ProcessRecord]
    ) -> None:
        for process in processes:
            if process.outcome is not None and process.name not in self._exited:
                self._exited.add(process.name)
                print_note(f"{now_ns / NS_PER_S:7.1f} s  {process.name} {exit_text(process)}")


class TableObserver(Observer):
    """Redraws a live table below `title` and erases it when the run ends."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._console = stderr_console()
        self._screen = Screen(self._console)
        self._prices: deque[int] = deque(maxlen=PRICES_MAX)
        self._drawn_ns = -REFRESH_NS
        self._stops = ExitStack()

    def on_measure(self) -> None:
        self._screen.draw(MEASURING)

    def on_compile(self, module: Compiling) -> None:
        self._screen.draw(compiling(module))

    def on_progress(self, text: str) -> None:
        self._screen.draw(text)

    def on_notice(self, text: str) -> None:
        self._screen.clear()
        print_note(text)

    def on_trial(self, trial: TrialProgress) -> None:
        self._screen.draw(trial_message(trial))

    def on_view(self, view: NodeView) -> None:
        self._prices.append(view.price_ppm)
        if view.elapsed_ns - self._drawn_ns < REFRESH_NS:
            return
        self._drawn_ns = view.elapsed_ns
        self._write_title(view.heat)
        from maxwell.views.process_tables import live_table

        size = self._console.size
        table = live_table(
            view,
            list(self._prices),
            width=size.width,
            rows_max=max(1, min(ROWS_MAX, size.height - FRAME_ROWS)),
        )
        self._screen.draw(table)

    def on_end(self, record: RunRecord) -> None:
        """Prints the title if the run ended before the first redraw."""
        self._write_title()

    def __enter__(self) -> Self:
        """Arranges for the table to be erased on Ctrl-Z."""
        self._stops.enter_context(handle_suspend(self._screen.clear, lambda: None))
        return self

    def __exit__(self, *_: object) -> None:
        self._stops.close()
        self._screen.clear()

    def _write_title(self, heat: HeatView | None = None) -> None:
        if self._title:
            self._screen.clear()
            print_note(self._title + sensor_suffix(heat))
            self._title = ""


class WaitingLine:
    """A transient terminal status line shown while a single module starts."""

    def __init__(self, settings: Settings) -> None:
        self._enabled = settings.progress and not settings.quiet
        self._screen: Screen | None = None

    def on_measure(self) -> None:
        self._draw(MEASURING)

    def on_compile(self, module: Compiling) -> None:
        self._draw(compiling(module))

    def on_progress(self, text: str) -> None:
        self._draw(text)

    def _draw(self, text: str) -> None:
        if self._screen is None and self._enabled:
            console = stderr_console()
            self._enabled = console.is_terminal and not console.is_dumb_terminal
            self._screen = Screen(console) if self._enabled else None
        if self._screen is not None:
            self._screen.draw(text)

    def clear(self) -> None:
        if self._screen is not None:
            self._screen.clear()


def observer_for(settings: Settings, title: str) -> Observer:
    """Selects the progress display: a live table, plain lines or none.

    Verbose mode uses plain lines because log messages would corrupt the table.
    """
    if settings.quiet or not settings.progress:
        return Observer()
    console = stderr_console()
    in_place = console.is_terminal and not console.is_dumb_terminal and not settings.verbose
    return TableObserver(title) if in_place else LineObserver(title)


def compiling(module: Compiling) -> str:
    cache_note = "" if module.cache is None else f", cached in {module.cache}"
    return f"compiling {module.file} ({module.number} of {module.total}{cache_note})"


def trial_message(trial: TrialProgress) -> str:
    return f"running a trial of {trial.worker} to price reward {trial.reward}"


def header(name: str, processes: int, duration_ns: int | None) -> str:
    limit = "" if duration_ns is None else f", time limit {seconds(duration_ns / NS_PER_S)}"
    return f"running {name}: {processes} {'process' if processes == 1 else 'processes'}{limit}"


def sensor_suffix(heat: HeatView | None) -> str:
    return "" if heat is None or heat.sensor is None else f", temperature sensor {heat.sensor}"
