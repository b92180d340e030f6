"""The callbacks through which a run reports to its user. This package never prints."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from pathlib import Path


class RunObserver:
    """Ignores everything. A subclass shows it in a terminal or a notebook."""

    def note(self, text: str) -> None:
        """Explains a delay, or what happens next."""

    def warning(self, text: str) -> None:
        """Reports something that the user may have to act on."""

    def steps(self) -> AbstractContextManager[Callable[[str], None]]:
        """Yields a function that shows the current step of a long preparation."""
        return nullcontext(lambda _step: None)

    def opened(self, run: Path, state: Path | None) -> None:
        """Names the run that later messages are about, and its node's state while that runs."""

    def attending(self, leave: Callable[[], None]) -> None:
        """Offers the function to call as soon as the user interrupts the run."""

    def saved(self, text: str) -> None:
        """Says what the run uses or has saved, unless the user has asked for quiet."""

    def replacing(self, text: str) -> None:
        """Says that the directory held an earlier run of another kind, which is deleted."""
