"""Shows the notices and the progress of a run from Python: in a notebook, a terminal or a log."""

from __future__ import annotations

import os
import sys
import threading
from contextlib import nullcontext, suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from maxwell.batch.runs.advice import completed_advice
from maxwell.batch.runs.observer import RunObserver
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from pathlib import Path

FIRST_LINE_S: Final = 5.0
LINE_INTERVAL_MAX_S: Final = 60.0
"""In a log, the interval between lines of progress doubles up to this."""


class _NotebookLine:
    """One output of a cell, which is updated in place."""

    def __init__(self) -> None:
        self._handle: Any = None

    def show(self, text: str) -> None:
        data = {"text/plain": text}
        if self._handle is None:
            display = sys.modules["IPython.display"].display
            self._handle = display(data, raw=True, display_id=True)
        else:
            self._handle.update(data, raw=True)

    def make_room(self) -> None:
        """Does nothing, because other text goes to an output of its own."""

    def close(self) -> None:
        if self._handle is not None:
            self.show("")


class _TerminalLine:
    """The last line of a terminal, which is redrawn."""

    def __init__(self) -> None:
        self._is_drawn = False

    def show(self, text: str) -> None:
        columns = os.get_terminal_size(sys.stderr.fileno()).columns or 80
        print(f"\r{text[: columns - 1]}\x1b[K", end="", file=sys.stderr, flush=True)  # noqa: T201
        self._is_drawn = True

    def make_room(self) -> None:
        if self._is_drawn:
            self.show("")
            self._is_drawn = False

    def close(self) -> None:
        self.make_room()


class _LogLines:
    """Lines in a file or pipe, which become rarer."""

    def __init__(self) -> None:
        self._interval_s = FIRST_LINE_S
        self._next_s = monotonic() + FIRST_LINE_S

    def show(self, text: str) -> None:
        if (now_s := monotonic()) >= self._next_s:
            self._interval_s = min(2 * self._interval_s, LINE_INTERVAL_MAX_S)
            self._next_s = now_s + self._interval_s
            print(f"maxwell: {text}", file=sys.stderr, flush=True)  # noqa: T201

    def make_room(self) -> None:
        """Does nothing, because every line is complete."""

    def close(self) -> None:
        """Does nothing, because the lines stay."""


def _is_notebook() -> bool:
    if "IPython.display" not in sys.modules:
        return False
    return hasattr(sys.modules["IPython"].get_ipython(), "kernel")


def _progress_line() -> _NotebookLine | _TerminalLine | _LogLines:
    if _is_notebook():
        return _NotebookLine()
    with suppress(AttributeError, ValueError):  # There is no stderr, or it is closed.
        if sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
            return _TerminalLine()
    return _LogLines()


class RunDisplay(RunObserver):
    """The observer of one call of the Python API. An output that fails never ends the run.

    Args:
        quiet: whether to show only warnings. By default, `MAXWELL_QUIET` decides.
        progress: whether to show progress. By default, `MAXWELL_NO_PROGRESS` decides.
    """

    def __init__(self, *, quiet: bool | None = None, progress: bool | None = None) -> None:
        self.is_quiet: Final = bool(os.environ.get("MAXWELL_QUIET")) if quiet is None else quiet
        if progress is None:
            progress = not os.environ.get("MAXWELL_NO_PROGRESS")
        self.shows_progress: Final = progress and not self.is_quiet
        self._line = _progress_line()
        self._lock = threading.RLock()
        self._node_options: list[str] = []
        self._run_options: list[str] = []
        self._leave: Callable[[], None] | None = None

    @property
    def has_started(self) -> bool:
        """Whether this call got as far as starting the run's node."""
        return self._leave is not None

    def leave(self) -> None:
        """Tells other processes that the run's node is about to stop."""
        if self._leave is not None:
            self._leave()

    def note(self, text: str) -> None:
        if not self.is_quiet:
            self._print(f"maxwell: {text}", is_warning=False)

    def warning(self, text: str) -> None:
        self._print(f"warning: {text}", is_warning=True)

    def steps(self) -> AbstractContextManager[Callable[[str], None]]:
        return nullcontext(self.progress)

    def opened(self, run: Path, state: Path | None) -> None:
        self._node_options = [] if state is None else ["--node", str(state)]
        self._run_options = ["--run", str(run)]

    def attending(self, leave: Callable[[], None]) -> None:
        self._leave = leave

    def saved(self, text: str) -> None:
        self.note(text)

    def replacing(self, text: str) -> None:
        self.note(text)

    def progress(self, text: str) -> None:
        if self.shows_progress:
            with self._lock, suppress(OSError, ValueError):
                self._line.show(escaped(text))

    def end_progress(self) -> None:
        with self._lock, suppress(OSError, ValueError):
            self._line.close()

    def completed(self, text: str) -> str:
        """Names the run in the commands that a message advises."""
        return completed_advice(text, self._node_options, self._run_options)

    def _print(self, text: str, *, is_warning: bool) -> None:
        # A notebook shows stderr as an error.
        is_plain = isinstance(self._line, _NotebookLine) and not is_warning
        lines = map(escaped, self.completed(text).split("\n"))
        with self._lock, suppress(OSError, ValueError):
            self._line.make_room()
            print(*lines, sep="\n", file=sys.stdout if is_plain else sys.stderr, flush=True)
