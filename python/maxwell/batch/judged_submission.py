"""Checks the judge of a submitted job or batch, before anything is spent.

A job runs in its `folder`, or in an empty directory per attempt below `attempts_folder`. The
command was submitted from `project_folder`, and the judge from `judge_folder`.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.directories.shared_files import (
    check_imports_work,
    check_not_overwritten,
    check_unshared,
    workdir_option,
)
from maxwell.batch.hidden_settings import check_hidden_settings
from maxwell.client.task_lists.judge_columns import check_judge_columns
from maxwell.config.tasks import variable_name
from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.project_view import uv_environment, uv_projects
from maxwell.runtimes.command.judge import check_judge
from maxwell.runtimes.command.judge_only import list_files, real, tracking_repositories
from maxwell.runtimes.command.own_files.ownership import Ownership

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.schema import ProcessConfig
    from maxwell.config.tasks import TaskTemplate


def check_judged_job(
    job: ProcessConfig, tasks: TaskTemplate | None, first_row: Sequence[str] = ()
) -> list[str]:
    """Returns warnings, or raises `ConfigError` as `check_judge` and `check_judge_columns` do."""
    warnings = _check_files(job, tasks, first_row)
    if tasks is None:
        # A cluster's job arrives without a list, but with the variables of its task.
        if not dict(job.env).keys() >= {*map(variable_name, job.judge_only)}:
            raise ConfigError("judge_only: requires tasks", code="MX1009", hint="pass --tasks FILE")
        return warnings
    warnings += check_judge_columns(job, tasks)
    # A VM never gets a repository, and neither does an attempt's empty directory.
    if job.judge_only_files and job.confine and not (job.vm or job.attempts_folder):
        warnings += [
            f"the jobs cannot use {repository}, because it tracks a file that is hidden from them; "
            "keep task lists and run directories out of a repository that the jobs need"
            for repository in sorted(tracking_repositories(job.judge_only_files))
        ]
    return warnings


def _check_files(job: ProcessConfig, tasks: TaskTemplate | None, row: Sequence[str]) -> list[str]:
    if job.judge_folder is None:
        return []
    hint = f"give the job a directory of its own with {workdir_option(tasks)}"
    if (job.is_template or job.batch) and job.project_folder and not job.attempts_folder:
        hint = f"submit the batch without --workdir, or {hint}"
    warnings = check_judge(
        job, has_task_directories=bool(tasks and tasks.folder), separation_hint=hint
    )
    if job.folder == job.judge_folder == Path("/"):
        return warnings  # The node that has the carried directory checks the files.
    if tasks is not None:
        check_unshared(job, tasks)
        check_not_overwritten(job, tasks, row)
        check_imports_work(job, tasks, row)
    if job.attempts_folder or (job.confine and tasks and tasks.folder):
        _check_sandboxes(replace(job, folder=Path("/{task}")))
    elif job.confine and tasks:
        _check_sandboxes(job)
    return warnings


def _check_sandboxes(job: ProcessConfig) -> None:
    """Refuses what the sandboxes of a batch visibly cannot give."""
    files = Ownership(replace(job, batch=job.batch or job.name))  # A single job sees more.
    named = {real(files.judge_home / name) for name in files.judge_paths.read}
    for name in list_files(job):
        if real(name) in named:
            raise ConfigError(
                f"judge: it names the task list {name}, which its sandbox hides",
                code="MX1060",
                hint="read the task's columns from placeholders such as {answer}, or from "
                "variables such as MAXWELL_TASK_ANSWER",
            )
    for paths, home in (
        (files.command_paths, files.project),
        (files.judge_paths, files.judge_home),
    ):
        runs_uv = "uv" in paths.programs and job.attempts_folder and uv_projects(home)
        if runs_uv and uv_environment(home, files.env) is None:
            raise ConfigError(
                f"the uv project in {home} has no environment, and a sandbox cannot create one",
                code="MX1060",
                hint="run `uv sync` first",
            )
    check_hidden_settings(files)
