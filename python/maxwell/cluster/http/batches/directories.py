"""Applies the rules of `batch.directories` to a batch whose jobs run in copies.

With placeholders in `--workdir`, each task has a directory below the submitted one. These are
*exclusive* if there is one for each attempt or the batch has a judge, and then hold no other run's
files.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.batch.directories.carried import EarlierAttempts
from maxwell.batch.directories.layout import is_exclusive, task_directory
from maxwell.config.escalation import ATTEMPT
from maxwell.config.tasks import TaskTemplate, split_workdir, task_template
from maxwell.records.api.models import Submission
from maxwell.records.directory_use import DirectoryUse

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.records.directory_use import TaskDirectory
    from maxwell.records.task_results import Task

_PATH_LENGTH_MAX: Final = 4_096
"""No node can create a longer path."""


async def earlier_attempts(
    submission: Submission, root: Path, locator: JobLocator
) -> EarlierAttempts | None:
    """Returns the directories to leave out of `root`, if the batch's directories are exclusive."""
    process = submission.process or {}
    tasks = None
    if submission.is_retry and submission.carried:
        tasks = await _stored_template(str(process.get("name")), locator)
    elif submission.tasks is not None:
        _, folder = split_workdir(process, submission.tasks.columns)
        tasks = task_template(submission.tasks.columns, process.get("escalate"))
        tasks = replace(tasks, folder=folder)
    if tasks is None or not is_exclusive(tasks, is_judged="judge" in process):
        return None
    return EarlierAttempts(root, submission.carried.workdir if submission.carried else ".", tasks)


async def _stored_template(name: str, locator: JobLocator) -> TaskTemplate | None:
    """Reads a batch's task columns from its status, because a peer may hold the batch."""
    status = await locator.peer_process(name) or await locator.local_process(name)
    if status is None or not (batch := status.batch):
        return None
    provided = {name: "" for name in (ATTEMPT, batch.escalate) if name}
    return TaskTemplate(
        list(batch.columns), folder=batch.task_folder, provided=provided, run_id=batch.run_id
    )


def results_directory(template: JobRow, tasks: TaskTemplate, task: Task) -> TaskDirectory | None:
    """Returns the `JobRow.task_directory` of a task's next job. A judge alone returns no files."""
    result = task.result
    if not tasks.run_id or result.judged_next is not None:
        return None
    spec = msgspec.json.decode(template.work, type=Submission)
    if spec.carried is None:
        return None
    escalate = str((spec.process or {}).get("escalate", ""))
    directory = task_directory(
        tasks.for_attempt(escalate, result.next_attempt, result.next_step),
        [task.values[column] for column in tasks.columns],
        DirectoryUse(tasks.run_id, task.index, result.next_attempt),
        is_judged="judge" in (spec.process or {}),
    )
    path = os.path.join(spec.carried.workdir, directory.path)
    return replace(directory, path=path) if len(path) <= _PATH_LENGTH_MAX else None
