"""Prepares the directory and the node's options of a new run with a private node."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final

from maxwell.batch.runs.directories import claim_run_directory, select_run_directory
from maxwell.config import parse_node
from maxwell.config.table_reader import Source
from maxwell.errors import ConfigError
from maxwell.records.batch_run import read_batch_run

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.batch.runs.observer import RunObserver
    from maxwell.records.batch_run import BatchRunFile, NodeFlag
    from maxwell.records.run_directory import RunDirectory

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


def claim_new_run(out: Path | None, file: BatchRunFile, observer: RunObserver) -> RunDirectory:
    """Returns the run's empty and locked directory."""
    run_dir = select_run_directory(out, file.name)
    _claim(run_dir, observer)
    return run_dir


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
