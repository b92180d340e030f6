"""Prints the notices of a run's private node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.runs.observer import RunObserver
from maxwell.cli.options.output_flags import Settings
from maxwell.cli.ui.advised_commands import select_node
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.cli.ui.step_progress import step_progress

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from pathlib import Path


class RunNotices(RunObserver):
    """Prints a run's notes, warnings and progress. A command that only reads omits `settings`."""

    def __init__(self, settings: Settings | None = None) -> None:
        self._settings = settings or Settings()

    def note(self, text: str) -> None:
        print_note(f"maxwell: {text}")

    def warning(self, text: str) -> None:
        print_warning(text)

    def steps(self) -> AbstractContextManager[Callable[[str], None]]:
        return step_progress(self._settings)

    def opened(self, run: Path, state: Path | None) -> None:
        select_node(None if state is None else str(state), run)

    def attending(self, leave: Callable[[], None]) -> None:
        self._settings.on_interrupt = leave

    def saved(self, text: str) -> None:
        if not self._settings.quiet:
            self.note(text)

    def replacing(self, text: str) -> None:
        if not self._settings.quiet:
            print_note(text)
