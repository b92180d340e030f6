"""Chooses the columns that a new batch gives only to its judge, without being told to.

Such a column is a *key*. The job or the judge *names* a column in its command line, and *reads* it
in a script that this line runs. The first rule that applies decides:

1. The user has listed the column in `judge_only` or `reveal`, or the job names it: nothing changes.
2. It is called something like `answer`: it is a key.
3. The job reads it: it stays visible, and the batch is refused if the judge names it too.
4. The judge names it, or reads it while the job is seen to use other columns: it is a key.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.client.task_lists.placeholders import is_named
from maxwell.client.task_lists.rows import task_error
from maxwell.client.task_lists.task_values import check_keys
from maxwell.config.tasks import ID_COLUMN, OTHER_ID_COLUMNS, variable_name
from maxwell.config.variants import REPETITION
from maxwell.errors import ConfigError, choices_hint
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.column_variables import (
    code_with_variables,
    is_answer_key,
    reads_column,
)
from maxwell.runtimes.command.named_code import named_code

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.records.api.models import Submission
    from maxwell.records.task_results import TaskList


class _Job(msgspec.Struct, frozen=True):
    """The keys of a submitted process that show who uses a column."""

    command: list[str] = []
    judge: str = ""
    env: dict[str, object] = {}
    image: str = ""
    folder: str = ""
    judge_folder: str = ""
    project_folder: str = ""
    judge_only: list[str] = []
    reveal: list[str] = []


def with_hidden_keys(body: Submission) -> Submission:
    """Adds the columns that are meant for the judge to the `judge_only` of a new batch.

    The client calls this so that the run's history lists them. The node does too, for any client.

    Raises:
        ConfigError: MX1006 if `reveal` names no column or a task lacks its key, MX1009 if it is
            unclear who gets a column.
    """
    if body.tasks is None or body.process is None or body.is_retry:
        return body
    try:
        job = msgspec.convert(body.process, _Job)
    except msgspec.ValidationError:
        return body  # The parser of the process says what is wrong.
    if not job.judge:
        return body
    _check_revealed(job, body.tasks.columns)
    base = Path(body.folder)
    judge_code = _code(["sh", "-c", job.judge], job, base) if not function_of(job.judge) else ""
    keys = _keys(job, body.tasks, base, judge_code)
    hidden = {*map(variable_name, (*job.judge_only, *keys))}
    columns = [name for name in body.tasks.columns if variable_name(name) in hidden]
    read = [name for name in columns if reads_column(judge_code, name)]
    # No task may lack a key that the judge reads. `check_values` covers those that the judge names.
    if any(is_named(name, job.judge) for name in columns):
        read = [name for name in read if is_answer_key(name) and not is_named(name, job.judge)]
    check_keys(body.tasks, read)
    if not keys:
        return body
    return replace(body, process={**body.process, "judge_only": [*job.judge_only, *keys]})


def _check_revealed(job: _Job, columns: Sequence[str]) -> None:
    for column in job.reveal:
        if variable_name(column) not in map(variable_name, columns):
            problem = f"{column[:80]!r} is not a column of the tasks"
            raise task_error("reveal", problem, choices_hint(column, columns))
        if variable_name(column) in map(variable_name, job.judge_only):
            raise ConfigError(f"reveal: {column!r} is also judge-only", code="MX1009")


def _keys(job: _Job, tasks: TaskList, base: Path, judge_code: str) -> list[str]:
    names = job.env.keys() if tasks.variables is None else job.env.keys() & tasks.variables
    job_text = "\0".join([*job.command, job.image, job.folder, *(str(job.env[n]) for n in names)])
    job_code = _code(job.command, job, base)
    columns = own_columns(tasks.columns, tasks.vary)
    # A job that shows the use of no column may read any, as an installed program can.
    shows_use = any(is_named(name, job_text) or reads_column(job_code, name) for name in columns)
    decided = {*map(variable_name, (*job.judge_only, *job.reveal))}
    keys: list[str] = []
    for column in columns:
        if variable_name(column) in decided or is_named(column, job_text):
            continue
        if is_answer_key(column):
            keys.append(column)
        elif reads_column(job_code, column):
            if is_named(column, job.judge):
                raise contested_error(column)
        elif is_named(column, job.judge) or (shows_use and reads_column(judge_code, column)):
            keys.append(column)
    return keys


def columns_of_program(
    command: Sequence[str], folder: str, env: Mapping[str, str], columns: Sequence[str]
) -> list[str]:
    """Returns the columns that a command, its settings or its code name."""
    job = _Job(command=[*command], folder=folder, env={**env})
    text, code = "\0".join([*command, folder, *env.values()]), _code(command, job, Path.cwd())
    return [name for name in columns if is_named(name, text) or reads_column(code, name)]


def own_columns(columns: Sequence[str], varied: Iterable[str]) -> list[str]:
    """Returns the columns that could be keys: neither the tasks' IDs nor those of variants."""
    by_name = {column.lower(): column for column in columns}
    ids = [by_name[name] for name in (ID_COLUMN, *OTHER_ID_COLUMNS) if name in by_name]
    exempt = {*ids[:1], REPETITION, *varied}
    return [column for column in columns if column not in exempt]


def _code(words: Sequence[str], job: _Job, base: Path) -> str:
    if function_of(words):
        return ""
    folders = {base / name for name in (job.folder, job.judge_folder, job.project_folder)}
    env = {**os.environ, **{name: str(value) for name, value in job.env.items()}}
    return code_with_variables(path for one in folders for path in named_code(words, one, env))


def contested_error(column: str) -> ConfigError:
    return ConfigError(
        f"the judge names the column {column!r}, which the job's code reads too",
        code="MX1009",
        hint=f"pass --reveal {column!r} if the job needs it, or --judge-only {column!r} for a key",
    )
