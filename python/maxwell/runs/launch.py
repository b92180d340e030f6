"""Prepares the directory and the node's options of a new run with a private node."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from maxwell.config import parse_node
from maxwell.config.job_rules import is_enabled
from maxwell.config.table_reader import Source
from maxwell.errors import ConfigError
from maxwell.records.batch_run import read_batch_run
from maxwell.runs.directories import claim_run_directory, select_run_directory

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.api.models import Submission
    from maxwell.records.batch_run import BatchRunFile, NodeFlag
    from maxwell.records.run_directory import RunDirectory
    from maxwell.runs.observer import RunObserver

NODE_FLAGS: Final[dict[str, NodeFlag]] = {
    "power": "--power",
    "model_power": "--model-power",
    "cells": "--cells",
}


def take_node_flags(options: dict[str, Any]) -> dict[NodeFlag, str]:
    """Checks the options of the private node, and removes them from a job's."""
    given = {key: value for key in NODE_FLAGS if (value := options.pop(key, None))}
    parse_node(given, source=Source("command line"), overridden=given.keys() - {"cells"})
    return {NODE_FLAGS[key]: str(value) for key, value in given.items()}


def claim_new_run(
    out: Path | None, file: BatchRunFile, work: Submission, observer: RunObserver
) -> RunDirectory:
    """Returns the run's empty and locked directory, and makes `work` hide it if it has to."""
    run_dir = select_run_directory(out, file.name)
    _claim(run_dir, observer)
    _hide_results(run_dir, work.process or {})
    if not file.is_single:  # As in a plain run, a single job has no saved tasks to lose.
        _warn_if_exposed(run_dir, work.process or {}, observer)
    return run_dir


def _hide_results(run_dir: RunDirectory, job: dict[str, Any]) -> None:
    """The node searches only the job's own directories, but a sandbox also shows those in /opt."""
    if job.get("judge_only") or job.get("judge_only_files"):
        from maxwell.executor.judge_only import RUN_ENTRIES

        paths = (str(run_dir.path.resolve() / name) for name in RUN_ENTRIES)
        job["judge_only_files"] = [*job.get("judge_only_files", ()), *paths]


def _warn_if_exposed(
    run_dir: RunDirectory, job: Mapping[str, object], observer: RunObserver
) -> None:
    folder = Path(str(job.get("folder", ""))).resolve()
    if job.get("judge_only_files") and run_dir.path.resolve() != folder:
        return  # The sandbox hides it.
    if is_enabled(job, "confine") and run_dir.path.resolve().is_relative_to(folder):
        observer.warning(
            f"sandboxed jobs can alter {run_dir.path} and lose the results; set --workdir or --out "
            "to keep it out of their directory"
        )


def _claim(run_dir: RunDirectory, observer: RunObserver) -> None:
    if run_dir.batch.is_file():
        earlier = read_batch_run(run_dir.batch)
        if earlier.is_single:
            raise ConfigError(
                f"{run_dir.path} already holds a run with sandboxes",
                code="MX1020",
                hint="remove it, or choose another `--out`",
            )
        words = shlex.join([earlier.name, "--run", str(run_dir.path)])
        raise ConfigError(
            f"{run_dir.path} already holds a batch",
            code="MX1020",
            hint=f"continue it with `maxwell resume {words}`, or choose another `--out`",
        )
    if notice := claim_run_directory(run_dir):
        observer.replacing(notice)
    run_dir.clear(has_events=False)
    run_dir.output.rmdir()
