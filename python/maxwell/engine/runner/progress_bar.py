"""The progress bar that `Hypervisor.run` shows in terminals and notebooks."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.engine.runner.fleet import OnView
    from maxwell.records.status_snapshot import NodeView


def is_interactive() -> bool:
    return sys.stderr.isatty() or "ipykernel" in sys.modules


@contextmanager
def progress_bar() -> Generator[OnView]:
    """Shows the bar and yields the callback that updates it."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    from maxwell.units import format_energy, format_power

    columns = (TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("starting", total=None)

        def show(view: NodeView) -> None:
            alive = sum(process.outcome is None for process in view.processes)
            text = (
                f"{alive} of {len(view.processes)} running, {format_power(view.power_mw)}, "
                f"{format_energy(view.energy.processes)}, price {view.price_ppm / 1e6:.2f}"
            )
            total = None if view.duration_ns is None else view.duration_ns / 1e9
            progress.update(task, description=text, total=total, completed=view.elapsed_ns / 1e9)

        yield show
