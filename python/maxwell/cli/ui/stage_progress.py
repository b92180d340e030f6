"""Progress display for multi-stage work: a spinner, or one line per stage."""

from __future__ import annotations

from contextlib import contextmanager
from time import perf_counter_ns
from typing import TYPE_CHECKING

from maxwell.cli.ui.console import print_note, stderr_console

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.cli.options.output_flags import Settings


class Stages:
    """Displays stages and records their durations in completion order."""

    def __init__(self, settings: Settings) -> None:
        self._shown = settings.progress and not settings.quiet
        self.took_ns: dict[str, int] = {}

    @contextmanager
    def stage(self, name: str, what: str) -> Generator[None]:
        """Shows `what` while the block runs and records its duration under `name`."""
        console = stderr_console()
        start = perf_counter_ns()
        if self._shown and console.is_terminal:
            from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

            columns = SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn()
            with Progress(*columns, console=console, transient=True) as progress:
                progress.add_task(what, total=None)
                yield
        else:
            if self._shown:
                print_note(f"{what} …")
            yield
        self.took_ns[name] = perf_counter_ns() - start
