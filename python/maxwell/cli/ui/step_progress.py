"""Progress display for work that has steps or timed stages: a spinner, or one line for each."""

from __future__ import annotations

from contextlib import contextmanager
from time import perf_counter_ns
from typing import TYPE_CHECKING

from maxwell.cli.ui.console import print_note, printable, stderr_console

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from rich.console import Console

    from maxwell.cli.options.output_flags import Settings


@contextmanager
def step_progress(settings: Settings) -> Generator[Callable[[str], None]]:
    """Yields a callback that shows the current step: a spinner, or one line per step.

    Without a terminal, updates that differ only after `: `, such as percentages, are omitted.
    """
    console = stderr_console()
    if settings.quiet or not settings.progress:
        yield lambda _step: None
    elif console.is_terminal:
        with _spinner(console, "") as show_step:
            yield show_step
    else:
        previous = ""

        def print_step(step: str) -> None:
            nonlocal previous
            if (title := step.partition(": ")[0]) != previous:
                previous = title
                print_note(f"{title} …")

        yield print_step


class Stages:
    """Displays stages and records their durations in completion order."""

    def __init__(self, settings: Settings) -> None:
        self._shown = settings.progress and not settings.quiet
        self.took_ns: dict[str, int] = {}

    @contextmanager
    def stage(self, name: str, what: str) -> Generator[Callable[[str], None]]:
        """Shows `what` while the block runs and records its duration under `name`.

        Yields:
            A function that shows the stage's current step.
        """
        console = stderr_console() if self._shown else None
        start = perf_counter_ns()
        if console is not None and console.is_terminal:
            with _spinner(console, what) as show_step:
                yield show_step
        else:
            self._print(what)
            yield self._print
        self.took_ns[name] = perf_counter_ns() - start

    def _print(self, step: str) -> None:
        if self._shown:
            print_note(f"{step} …")


@contextmanager
def _spinner(console: Console, first_step: str) -> Generator[Callable[[str], None]]:
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    text = TextColumn("{task.description}", markup=False)
    columns = SpinnerColumn(), text, TimeElapsedColumn()
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task(printable(first_step), total=None)
        yield lambda step: progress.update(task, description=printable(step))
