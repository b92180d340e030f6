"""Chooses and claims the directory of a new run."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from maxwell.records.run_directory import RunDirectory, next_run_directory
from maxwell.util.local_time import format_timestamp

RUNS_DIRECTORY: Final = Path("runs")
"""Default parent of run directories: `runs/NAME-1`, `runs/NAME-2` and so on."""


def select_run_directory(out: Path | None, name: str) -> RunDirectory:
    """Returns `out` as the run directory, or the next unused `runs/NAME-N`."""
    return RunDirectory(out) if out is not None else next_run_directory(RUNS_DIRECTORY, name)


def claim_run_directory(run_dir: RunDirectory, *, quiet: bool = False) -> str | None:
    """Creates and locks a run directory.

    Returns a notice for the user if an earlier run will be moved, or None if there is no earlier
    run or `quiet` is set.

    Raises:
        ConfigError: The directory is unusable.
    """
    earlier_ns = run_dir.earlier_run_ns()
    run_dir.claim()
    if earlier_ns is None or quiet:
        return None
    return f"keeping the run from {format_timestamp(earlier_ns)} in {run_dir.next_earlier()}"
