"""Starts a new run on a private node, for `maxwell run` and `run_batch`."""

from __future__ import annotations

import shlex
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.runs.batch_run import BatchRun
from maxwell.batch.runs.directories import claim_run_directory, select_run_directory
from maxwell.config import parse_node
from maxwell.config.table_reader import Source
from maxwell.errors import ConfigError
from maxwell.records.batch_run import BatchRunFile, read_batch_run

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.batch.runs.history import RecordingNode
    from maxwell.batch.runs.observer import RunObserver
    from maxwell.batch.runs.sandboxes import RunSandboxes
    from maxwell.records.api.models import Submission
    from maxwell.records.batch_run import NodeFlag
    from maxwell.records.run_directory import RunDirectory

_NODE_FLAGS: Final[dict[str, NodeFlag]] = {
    "power": "--power",
    "model_power": "--model-power",
    "cells": "--cells",
}


class RunOptions(NamedTuple):
    """The options of a run that are not those of its job."""

    out: Path | None = None
    replay: Path | None = None
    image_cache_max: str | None = None
    power: str | None = None
    model_power: str | None = None
    cells: int | None = None


class NewRun:
    """Checks a run, and then claims its directory, which is empty and locked afterwards.

    Attributes:
        work: the submission to send to the node.
    """

    def __init__(
        self,
        work: Submission,
        options: RunOptions,
        sandboxes: RunSandboxes | None,
        observer: RunObserver,
    ) -> None:
        self.name: Final = str((work.process or {})["name"])
        self._file = BatchRunFile(
            self.name,
            _node_flags(options),
            is_single=work.tasks is None,
            image_cache_max=options.image_cache_max,
        )
        self._sandboxes, self._observer, self._replay = sandboxes, observer, None
        if options.replay is not None:
            from maxwell.batch.replay.preparation import plan_replay

            self._replay = plan_replay(options.replay, work, observer)
        self.work: Final = work if self._replay is None else self._replay.work
        if sandboxes is not None:
            with observer.steps() as progress:
                sandboxes.prepare(progress)
        self.directory: Final = select_run_directory(options.out, self.name)
        _claim(self.directory, observer)

    @contextmanager
    def running(self) -> Generator[RecordingNode]:
        """Yields the node on which to submit and await `work`, and then saves the results."""
        run = BatchRun(self.directory, self._file, observer=self._observer)
        with run.running(self._sandboxes, replay=self._replay) as node:
            self._observer.saved(f"running {self.name} in {self.directory.path}")
            yield node


def _node_flags(options: RunOptions) -> dict[NodeFlag, str]:
    given = {key: value for key in _NODE_FLAGS if (value := getattr(options, key))}
    parse_node(given, source=Source("command line"), overridden=given.keys() - {"cells"})
    return {_NODE_FLAGS[key]: str(value) for key, value in given.items()}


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
