"""Builds the script and the variables with which the shell runs a job's judge.

A judge may run an answer as code, which inherits its variables. So a confined judge's programs get
a judge-only column only if they may read it there. Without a sandbox, an answer can read the list
anyway, and the judge may run any file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.shell_quoting import ascii_variable, placeholder_variables, with_variables
from maxwell.config.tasks import VARIABLE_PREFIX, shell_variable_name, variable_name

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.config.schema import ProcessConfig

JOIN_OUTPUT: Final = "exec >&2; "
"""The start of every judge's script."""
_UNEXPORT: Final = 'set -- "${0}"; unset {0}; {0}=$1; shift; '
"""Keeps a variable for the shell but not its programs. A POSIX shell has no `export -n`."""


def judge_script(job: ProcessConfig) -> tuple[str, dict[str, str]]:
    """Returns a judge's script, which joins its stdout to its stderr, and its variables."""
    env = dict(job.env)
    env |= {ascii_variable(k): v for k, v in env.items() if k.startswith(VARIABLE_PREFIX)}
    command = with_variables(job.judge, env)
    placeholders = placeholder_variables(job.judge)
    preamble = JOIN_OUTPUT
    for column in _unread_columns(job, placeholders):
        variable = variable_name(column)
        value = env.get(variable)
        for name in (variable, shell_variable_name(column), ascii_variable(variable)):
            env.pop(name, None)
        if value is not None and variable in placeholders:
            env[ascii_variable(variable)] = value
            preamble += _UNEXPORT.format(ascii_variable(variable))
    return preamble + command, env


def _unread_columns(job: ProcessConfig, placeholders: Collection[str]) -> list[str]:
    """Returns the judge-only columns whose variables the judge's programs do not get.

    Of the columns that its code never reads, these are the placeholders and the answer keys. If it
    visibly uses no judge-only column, it keeps all, because an installed program may read them.
    """
    if not (job.judge_only and job.confine and job.judge_folder and job.folder) or job.vm:
        return []
    from maxwell.runtimes.command.column_variables import (
        computes_variables,
        is_answer_key,
        reads_column,
    )
    from maxwell.runtimes.command.own_files.judge_text import judge_text

    if (code := judge_text(job)) is None:
        return []
    unread = [column for column in job.judge_only if not reads_column(code, column)]
    passed = [column for column in unread if variable_name(column) in placeholders]
    if computes_variables(code) or not (passed or len(unread) < len(job.judge_only)):
        return []
    return [column for column in unread if column in passed or is_answer_key(column)]
