"""Runs a batch for a call of the Python API, which may come from any thread or an event loop.

It installs no signal handler: an interruption is an exception, like any other.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.batch.comparison.text_format import SUMMARY_GROUPS_MAX, comparison_lines
from maxwell.batch.runs.pause_notices import warn_while_waiting
from maxwell.batch.runs.summary import bill_lines
from maxwell.batch.views.advice import cut_warning, ending_hint
from maxwell.batch.views.explanation import progress_line
from maxwell.batch.views.failures import failure_lines
from maxwell.batch.views.scores import score_text
from maxwell.client.sync import SyncNode
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Collection, Generator

    from maxwell.batch.api.display import RunDisplay
    from maxwell.records.api.models import Process, Submission
    from maxwell.records.run_directory import RunDirectory

_REDRAW_INTERVAL_S: Final = 1.0


@contextmanager
def showing_hints(display: RunDisplay | None = None) -> Generator[None]:
    """Adds the hint of an error to its traceback, which otherwise has only the message."""
    try:
        yield
    except MaxwellError as error:
        if error.hint:
            error.hint = display.completed(error.hint) if display else error.hint
            error.add_note(f"hint: {error.hint}")
        raise


@contextmanager
def holding(run_dir: RunDirectory, display: RunDisplay) -> Generator[None]:
    """Frees the run at the end, and adds its path to any exception.

    A notebook keeps the frames of its last exception alive, and would keep their locks.
    """
    try:
        yield
    except BaseException as error:
        if display.has_started and run_dir.batch.exists():
            path = str(run_dir.path.absolute())
            text = f"the run is kept in {path}; maxwell.open_run({path!r}).resume() continues it"
            error.add_note(text)
        raise
    finally:
        display.leave()
        run_dir.release()


def run_to_end(node: SyncNode, work: Submission, name: str, display: RunDisplay) -> bool:
    """Submits a batch, awaits it and shows its summary. Returns False if it had nothing to run."""
    node.on_warning = display.warning
    try:
        if not node.send(work):
            return False
        announced = node.process(name).info().warnings
        for text in announced:
            display.warning(f"{name}: {text}")
        with warn_while_waiting(node, [name], {name: announced}, display.warning) as live:
            status = _wait(node, name, display)
    except BaseException:
        node.close()  # The exception may have interrupted a request.
        _stop(node, name, display)
        raise
    shown = {*announced, *(text for job, text in live.printed if job == name)}
    _show_summary(node, status, shown, display)
    return True


def _wait(node: SyncNode, name: str, display: RunDisplay) -> Process:
    """Shows progress until the batch ends, which a second thread waits for.

    The caller's thread draws, so that a notebook puts the line in the caller's cell.
    """
    has_ended = threading.Event()

    def await_end() -> None:
        try:
            with suppress(MaxwellError, OSError), SyncNode(node.address) as client:
                client.process(name).wait()  # The caller's own request reports a failure.
        finally:
            has_ended.set()

    batch = node.process(name)
    threading.Thread(target=await_end, daemon=True).start()
    try:
        while not has_ended.is_set():
            if display.shows_progress:
                display.progress(progress_line(batch.info()))
            has_ended.wait(_REDRAW_INTERVAL_S)
    finally:
        display.end_progress()
    return batch.wait()


def _stop(node: SyncNode, name: str, display: RunDisplay) -> None:
    """Ends the batch, so that it can be saved now. Another interruption leaves that to the node."""
    display.leave()
    with suppress(MaxwellError), SyncNode(node.address) as client:  # It may never have started.
        batch = client.process(name)
        if batch.info().outcome is None:
            batch.kill("interrupted by the user")
            display.note(
                "waiting for jobs to stop and for model calls in flight to show their true cost; "
                "another interrupt skips the wait"
            )
            batch.wait()


def _show_summary(
    node: SyncNode, status: Process, shown: Collection[str], display: RunDisplay
) -> None:
    for line in bill_lines(node, status):
        display.note(line)
    if status.batch and (status.batch.vary or status.batch.is_graded):
        try:
            for line in comparison_lines(node.process(status.name).compare(), SUMMARY_GROUPS_MAX):
                display.note(line)
        except MaxwellError as error:
            display.warning(f"failed to compare the batch's scores: {error.message}")
    for text in status.warnings:
        if text not in shown:
            display.warning(f"{status.name}: {text}")
    # A program gets no exit code, so even a quiet one must hear that results are missing.
    if display.is_quiet and status.batch:
        unscored = [line for line in failure_lines(status) if line.startswith("unscored")]
        if unscored:
            parts = [score_text(status.batch), *unscored, ending_hint(status)]
            display.warning(f"{status.name}: {'; '.join(filter(None, parts))}")
    if text := cut_warning(status):
        display.warning(text)
