"""Progress display for work that reports its steps through a callback."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from maxwell.cli.ui.console import print_note, printable, stderr_console

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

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
        from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

        text = TextColumn("{task.description}", markup=False)
        columns = SpinnerColumn(), text, TimeElapsedColumn()
        with Progress(*columns, console=console, transient=True) as progress:
            task = progress.add_task("", total=None)
            yield lambda step: progress.update(task, description=printable(step))
    else:
        previous = ""

        def print_step(step: str) -> None:
            nonlocal previous
            if (title := step.partition(": ")[0]) != previous:
                previous = title
                print_note(f"{title} …")

        yield print_step
