"""Remembers the files that tasks leave in a shared directory, such as `out/{id}.txt`.

A later judge that lacks such a file would reject an attempt that was right.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.batch.task_inputs import files_by_task
from maxwell.runtimes.command.own_files.named_paths import shape, without_base
from maxwell.runtimes.command.own_files.ownership import Ownership

if TYPE_CHECKING:
    from maxwell.batch.core.versions import FoundCode, Outputs, TrackedCode
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import ProcessConfig
    from maxwell.config.tasks import TaskTemplate


def found_outputs(found: FoundCode, code: TrackedCode, tasks: TaskTemplate, rows: Rows) -> Outputs:
    """Returns the tasks' own files that exist now, and that are no inputs or leftovers."""
    if found.judge is None or code.judge is None:
        return {}
    leftovers = (one.path for one in code.seen.leftovers.values())
    older = {*code.agent.inputs, *code.judge.inputs, *leftovers}
    outputs: Outputs = {}
    for spelled in sorted(found.agent.task_paths | found.judge.task_paths):
        for index, path in files_by_task(spelled, tasks, rows()).items():
            if path not in older and os.path.isfile(path):
                outputs[index] = (*outputs.get(index, ()), path)
    return outputs


def lost_output(outputs: Outputs, job: ProcessConfig) -> str:
    """Returns the name of a deleted output that the judge of its task reads."""
    gone = (Path(path) for path in outputs.get(job.index, ()) if not os.path.exists(path))
    return next((path.name for path in gone if _is_only_read(path, Ownership(job))), "")


def _is_only_read(path: Path, ownership: Ownership) -> bool:
    """A judge does not miss its own cache or logs."""
    judge = ownership.judge_paths
    written = (shape(without_base(name)) for name in judge.written | judge.built_written)
    is_own = any(path.match(name) for name in written if "/" in name)
    return ownership.is_named_by_judge(path) and not is_own
