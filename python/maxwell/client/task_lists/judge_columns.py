"""Finds mistakes in how a judge and `--judge-only` use the columns of a task list.

A judge's placeholders stand for variables, so they ignore case and punctuation.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.client.task_lists.placeholders import has_placeholder, is_named
from maxwell.client.task_lists.rows import task_error
from maxwell.client.task_lists.unknown_names import check_judge, variable_warnings
from maxwell.config.tasks import variable_name
from maxwell.config.variants import added_columns
from maxwell.errors import ConfigError, choices_hint

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.schema import JobRequest
    from maxwell.config.tasks import TaskTemplate


def check_judge_columns(job: JobRequest, tasks: TaskTemplate) -> list[str]:
    """Checks a batch's template against its columns, and returns warnings.

    Raises:
        ConfigError: MX1006 for an unknown column, MX1009 if the job has a hidden one in braces.
    """
    if not job.judge:
        return []
    filled = [v for name, v in job.env if tasks.variables is None or name in tasks.variables]
    uses = {
        "the command": "\0".join(job.command),
        "the image": job.image,
        "a variable": "\0".join(filled),
        "the working directory": f"{job.folder}/{tasks.folder}",
    }
    added = added_columns(tasks.vary, tasks.columns)
    for column in job.judge_only:
        if variable_name(column) in map(variable_name, added):
            raise ConfigError(
                f"judge_only: {column!r} comes from --vary, whose values the batch's status shows",
                code="MX1009",
                hint="hide only columns of the task list",
            )
        _check_hidden(column, tasks.columns, uses)
    hidden_files = map(os.path.realpath, job.judge_only_files)
    if job.stdin is not None and os.path.realpath(job.stdin) in hidden_files:
        raise ConfigError(f"judge_only: the job would read {job.stdin} as input", code="MX1009")
    check_judge(job.judge, tasks)
    job_text = "\0".join(uses.values())
    unset = [variable_name(column) for column in job.judge_only if is_named(column, job_text)]
    return [
        *(f"{name} is not set for the job, because only the judge gets it" for name in unset),
        *variable_warnings("judge", job.judge, tasks),
    ]


def _check_hidden(column: str, columns: Sequence[str], uses: dict[str, str]) -> None:
    if variable_name(column) not in map(variable_name, columns):
        problem = f"{column[:80]!r} is not a column of the tasks"
        raise task_error("judge_only", problem, choices_hint(column, columns))
    for place, text in uses.items():
        if has_placeholder(column, text):
            raise ConfigError(
                f"judge_only: {place} names the column {column!r}, which only the judge gets",
                code="MX1009",
                hint=f"remove it from {place}, or from --judge-only",
            )
