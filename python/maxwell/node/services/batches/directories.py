"""Holds the working directories of the tasks that run on this node alone.

A batch has one of three layouts. With `attempts_folder`, each attempt gets an empty directory in
it. Otherwise all tasks share `config.folder`, unless `tasks.folder` has placeholders that give each
its own. Other runs may name those too, so a job *claims* its directory: it holds a lock that keeps
them from renaming it aside. A job that only judges an earlier attempt (`judged_next`) needs that
attempt's directory, and gets a `Loss` if it is gone or reused.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.batch.directories.claims import Loss, claim
from maxwell.batch.directories.defaults import attempt_directory, make_attempt_directory
from maxwell.batch.directories.kept_work import GONE, REUSED_BY_ATTEMPT, claim_kept
from maxwell.batch.directories.layout import is_exclusive, run_id_of, task_directory, whole_path
from maxwell.batch.directories.prepared import check_unchanged
from maxwell.config.escalation import ATTEMPT
from maxwell.config.tasks import resolve_directory, variable_name
from maxwell.errors import ConfigError
from maxwell.records.directory_use import DirectoryUse

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.batch.core.batch import Batch
    from maxwell.batch.directories.claims import Claim
    from maxwell.node.storage.task_store import TaskStore
    from maxwell.records.directory_use import TaskDirectory
    from maxwell.records.task_results import TaskAttempt


class TaskDirectories:
    """The claims of the active tasks."""

    def __init__(self, tasks: TaskStore) -> None:
        self._tasks = tasks
        self._claims: dict[tuple[str, int], Claim] = {}

    def enter(self, batch: Batch, index: int) -> Path | Loss | None:
        """Returns the `folder` of an active task's job, or why its judge has nothing to see.

        Raises:
            ConfigError: MX1015 if the directory is in use, or cannot be created.
        """
        base, tasks = batch.config.folder, batch.template.tasks
        result = batch.result(index)
        if base is None:
            return None
        if (attempts := batch.config.attempts_folder) is not None:
            if result.judged_next is None:
                return make_attempt_directory(attempts, index, result.next_attempt)
            path = attempt_directory(attempts, index, result.judged_next.number)
            return path if os.path.isdir(path) else GONE
        if tasks is None or not tasks.folder:  # All tasks share `base`.
            return GONE if result.judged_next and not os.path.isdir(base) else base
        if (row := self._tasks.row(batch.config.name, index)) is None:
            raise ConfigError("its task list is on another node", code="MX2002")
        if result.judged_next is None:
            directory = _directory(batch, index, row, result.next_attempt, result.next_step)
            if batch.config.judge:  # Refuse a prepared directory in which another run has worked.
                path = resolve_directory(base, whole_path(directory))
                check_unchanged(path, directory.use.run_id)
            held = claim(base, directory)
        else:
            held = _claim_for_judge(base, batch, index, row, result.judged_next)
        if isinstance(held, Loss):
            return held
        self._claims[batch.config.name, index] = held
        return held.path

    def reenter(self, batch: Batch, index: int, folder: Path | None) -> None:
        """Claims a recovered job's directory, which another run may have taken in the meantime.

        Raises:
            ConfigError: MX1015 if the job cannot have it back now.
        """
        tasks = batch.template.tasks
        if tasks is None or not is_exclusive(tasks, is_judged=bool(batch.config.judge)):
            return
        if folder and os.path.isdir(folder) and self.enter(batch, index) != folder:
            raise ConfigError(f"another run has taken {folder}", code="MX1015")

    def leave(self, batch: str, index: int) -> None:
        """Releases the directory of a task whose job has ended."""
        if (held := self._claims.pop((batch, index), None)) is not None:
            held.release()


def _directory(batch: Batch, index: int, row: list[str], number: int, step: int) -> TaskDirectory:
    template = batch.template
    assert template.tasks is not None, "BUG: the batch has no task list"
    run_id = template.tasks.run_id or run_id_of(batch.config.name, template.submitted_s)
    tasks = template.tasks.for_attempt(batch.config.escalate, number, step)
    use = DirectoryUse(run_id, index, number)
    return task_directory(tasks, row, use, is_judged=bool(batch.config.judge))


def _claim_for_judge(
    base: Path, batch: Batch, index: int, row: list[str], attempt: TaskAttempt
) -> Claim | Loss:
    directory = _directory(batch, index, row, attempt.number, attempt.step)
    # The history also covers the attempts whose directories have no record.
    history = batch.result(index).history
    for later in (one for one in history if one.number > attempt.number and one.pid):
        if _directory(batch, index, row, later.number, later.step).path == directory.path:
            return REUSED_BY_ATTEMPT
    # A judge that spells out the directory's path would otherwise read another run's files.
    text = "\n".join((batch.config.judge, *(value for _, value in batch.config.env)))
    names = (f"{{{ATTEMPT}}}", variable_name(ATTEMPT), f"{base}/{{", f"{base}/$")
    needs_path = any(name in text for name in names)
    return claim_kept(base, directory, needs_path=needs_path)
