"""Opens the runs of a comparison."""

from __future__ import annotations

import os
import shlex
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from maxwell.batch.publishing.publication import history_entries
from maxwell.batch.runs.exported_tasks import batch_status
from maxwell.batch.runs.reading import read_run
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.views.pick_text import is_partial
from maxwell.errors import ConfigError
from maxwell.records.batch_run import read_batch_run
from maxwell.records.run_directory import HISTORY_FILE, RunDirectory
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence
    from pathlib import Path

    from maxwell.batch.runs.observer import RunObserver
    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.history import HistoryEntry


class ComparedRun(NamedTuple):
    """An open run, whose name differs from those of the others."""

    name: str
    path: Path
    batch: ProcessReader
    status: Process
    progress: BatchProgress
    history: list[HistoryEntry]


@contextmanager
def compared_runs(paths: Sequence[Path], observer: RunObserver) -> Generator[list[ComparedRun]]:
    """Yields the runs, each with the name of its directory, which is numbered if it recurs.

    Raises:
        ConfigError: MX1009 for a run that is given twice, a single job or a partial pick.
    """
    if len(paths) < 2 or len(set(map(os.path.realpath, paths))) < len(paths):
        raise ConfigError(
            "a comparison needs two or more runs, and each only once",
            code="MX1009",
            hint="to see how much chance changes, run the batch again, or pass --repeat",
        )
    names = [os.path.basename(os.path.abspath(path)) for path in paths]
    if len(set(names)) < len(names):
        names = [f"{name} ({number})" for number, name in enumerate(names, 1)]
    with ExitStack() as stack:
        runs: list[ComparedRun] = []
        for name, path in zip(names, paths, strict=True):
            node = stack.enter_context(read_run(path, observer))
            batch = node.process(read_batch_run(RunDirectory(path).batch).name)
            status, progress = batch_status(batch)
            if is_partial(progress):
                resume = shlex.join(["maxwell", "resume", "--run", str(path), "--pick", "none"])
                raise ConfigError(
                    f"{path} has only the rows that its pick needed, so it cannot be compared",
                    code="MX1009",
                    hint=f"`{resume}` runs the rest",
                )
            with RunFiles(path) as files:
                history = history_entries(files.read(HISTORY_FILE, RECORD_BYTES_MAX))
            runs.append(ComparedRun(name, path, batch, status, progress, history))
        yield runs
