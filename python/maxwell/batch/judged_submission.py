"""Checks the judge of a submitted job or batch, before anything is spent."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.directory_hints import command_problem, separation_hint
from maxwell.batch.task_lists.judge_columns import check_judge_columns
from maxwell.config.tasks import variable_name
from maxwell.errors import ConfigError
from maxwell.executor.judge import check_judge

if TYPE_CHECKING:
    from maxwell.config.schema import ProcessConfig
    from maxwell.config.tasks import TaskTemplate


def check_judged_job(job: ProcessConfig, tasks: TaskTemplate | None) -> list[str]:
    """Returns warnings, or raises `ConfigError` as `check_judge` and `check_judge_columns` do."""
    warnings = _check_files(job, tasks)
    if tasks is None:
        # A cluster's job arrives without a list, but with the variables of its task.
        if not dict(job.env).keys() >= {*map(variable_name, job.judge_only)}:
            raise ConfigError("judge_only: requires tasks", code="MX1009", hint="pass --tasks FILE")
        return warnings
    warnings += check_judge_columns(job, tasks)
    if job.judge_only_files and job.confine and not job.vm:  # A VM never gets a repository.
        from maxwell.executor.judge_only import tracking_repositories

        warnings += [
            f"the jobs cannot use {repository}, because it tracks a file that is hidden from them; "
            "keep task lists and run directories out of a repository that the jobs need"
            for repository in sorted(tracking_repositories(job.judge_only_files))
        ]
    return warnings


def _check_files(job: ProcessConfig, tasks: TaskTemplate | None) -> list[str]:
    """Checks the judge's files, and the command's script, which usually needs the same repair."""
    if job.judge_folder is None:
        return []
    has_task_directories = bool(tasks and tasks.folder)
    problem = command_problem(job, has_task_directories=has_task_directories)
    try:
        warnings = check_judge(
            job,
            has_task_directories=has_task_directories,
            separation_hint=separation_hint(job, tasks),
        )
    except ConfigError as error:
        if not (problem and error.code == "MX1015" and error.hint):
            raise
        hint = f"{error.hint}; also, {problem}"
        raise ConfigError(error.message, code=error.code, hint=hint) from error
    return [*warnings, problem] if problem else warnings
