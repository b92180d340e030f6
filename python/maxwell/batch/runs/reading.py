"""Opens a run directory for reading, whether the run is finished, running or interrupted."""

from __future__ import annotations

import shlex
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Final

from maxwell.batch.runs.observer import RunObserver
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.errors import ConfigError, MaxwellError
from maxwell.records.batch_run import read_batch_run
from maxwell.records.run_directory import RunDirectory
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from collections.abc import Generator
    from contextlib import AbstractContextManager
    from pathlib import Path

    from maxwell.batch.runs.readers import NodeReader
    from maxwell.records.batch_run import BatchRunFile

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
def read_run(path: Path, observer: RunObserver | None = None) -> Generator[NodeReader]:
    """Yields the node of a running run, or else its `SavedRun`.

    Raises:
        MaxwellError: see `SavedRun`.
    """
    observer = observer or RunObserver()
    run_dir = RunDirectory(path)
    if (file := read_batch_run(run_dir.batch)).node_id:
        from maxwell.batch.runs.batch_run import BatchRun

        run = BatchRun(run_dir, observer=observer)
        if run.is_running():
            with run.connect() as node:
                yield node
            return
    observer.opened(path, None)
    try:
        with _readable(run_dir, file) as directory, SavedRun(directory) as saved:
            if (withheld := saved.status.withheld) and withheld.text:
                observer.note(f"this shared copy withholds {withheld.text}")
            yield saved
    except _INCONSISTENCIES as error:
        if _is_as_signed(path):  # Then the fault is Maxwell's.
            raise
        raise ConfigError(
            f"failed to read the results in {path}, which may have been changed: {error!r}",
            code="MX1002",
            hint=f"run `maxwell audit {shlex.quote(str(path))}`; if they are intact, this is a bug",
        ) from error


def _readable(run_dir: RunDirectory, file: BatchRunFile) -> AbstractContextManager[Path]:
    if not file.node_id:
        return nullcontext(run_dir.path)
    from maxwell.batch.runs.old_runs import with_unsaved_state

    return with_unsaved_state(run_dir, file)


def _is_as_signed(path: Path) -> bool:
    from maxwell.batch.audit.signed_files import read_score_file
    from maxwell.batch.audit.verify_score import check_signed_run

    try:
        with RunFiles(path) as files:
            if (statement := read_score_file(files)) is None:
                return False
            check_signed_run(files, statement)
    except MaxwellError:
        return False
    return True
