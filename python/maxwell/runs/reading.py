"""Opens a run directory for reading, whether the run is saved, running or interrupted."""

from __future__ import annotations

import shlex
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.records.batch_run import read_batch_run
from maxwell.records.run_directory import RunDirectory
from maxwell.runs.observer import RunObserver
from maxwell.runs.saved_run import SavedRun

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.runs.views import NodeView

_INCONSISTENCIES: Final = (
    ArithmeticError,
    AssertionError,
    LookupError,
    RecursionError,
    StopIteration,
    ValueError,
)
"""Arise in code that relies on a node's figures, if edited ones have the right types but clash."""


@contextmanager
def read_run(path: Path, observer: RunObserver | None = None) -> Generator[NodeView]:
    """Yields the node of a running run, or else its `SavedRun`. Saves an interrupted run first.

    Raises:
        MaxwellError: see `SavedRun`.
    """
    observer = observer or RunObserver()
    run_dir = RunDirectory(path)
    if read_batch_run(run_dir.batch).node_id:
        from maxwell.runs.batch_run import BatchRun

        run = BatchRun(run_dir, observer=observer)
        if run.is_running():
            with run.connect() as node:
                yield node
            return
    observer.opened(path, None)
    try:
        with SavedRun(path) as saved:
            yield saved
    except _INCONSISTENCIES as error:
        raise ConfigError(
            f"the results in {path} contradict each other: {error!r}",
            code="MX1002",
            hint=f"`maxwell audit {shlex.quote(str(path))}` checks whether they were changed",
        ) from error
