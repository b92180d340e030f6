"""Builds the script and the variables with which the shell runs a job's judge.

A judge may run an answer as code, which inherits its variables. So a judge-only column is exported
to the judge's programs only if they may read it there.
"""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.shell_quoting import ascii_variable, placeholder_variables, with_variables
from maxwell.config.tasks import VARIABLE_PREFIX, shell_variable_name, variable_name

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.config.schema import ProcessConfig

_JOIN_OUTPUT: Final = "exec >&2; "
_UNEXPORT: Final = 'set -- "${0}"; unset {0}; {0}=$1; shift; '
"""A POSIX shell has no `export -n`."""
_PREAMBLE: Final = re.compile(
    rf'{_JOIN_OUTPUT}(?:set -- "\$(\w+)"; unset \1; \1=\$1; shift; )*', re.ASCII
)


class JudgeScript(NamedTuple):
    """The parts of a script that `judge_script` has built."""

    command: str
    unexported: frozenset[str]
    """The variables that only the shell itself gets."""


def judge_script(job: ProcessConfig) -> tuple[str, dict[str, str]]:
    """Returns a judge's script, which joins its stdout to its stderr, and its variables."""
    env = dict(job.env)
    env |= {ascii_variable(k): v for k, v in env.items() if k.startswith(VARIABLE_PREFIX)}
    command = with_variables(job.judge, env)
    placeholders = placeholder_variables(job.judge)
    preamble = _JOIN_OUTPUT
    for column in _unread_columns(job, placeholders):
        variable = variable_name(column)
        value = env.get(variable)
        for name in (variable, shell_variable_name(column), ascii_variable(variable)):
            env.pop(name, None)
        if value is not None and variable in placeholders:
            env[ascii_variable(variable)] = value
            preamble += _UNEXPORT.format(ascii_variable(variable))
    return preamble + command, env


def parse_judge_script(script: str) -> JudgeScript | None:
    """Returns None for any other script."""
    if (preamble := _PREAMBLE.match(script)) is None:
        return None
    unexported = frozenset(re.findall(r"unset (\w+)", preamble[0]))
    return JudgeScript(script[preamble.end() :], unexported)


def _unread_columns(job: ProcessConfig, placeholders: Collection[str]) -> list[str]:
    """Returns the judge-only columns that a judge takes as placeholders, and the keys it ignores.

    A judge that shows the use of no judge-only column may read any, as an installed program can.
    """
    if not job.judge_only:
        return []
    from maxwell.executor.column_variables import (
        code_with_variables,
        computes_variables,
        is_answer_key,
        reads_column,
    )

    folders = {folder for folder in (job.folder, job.judge_folder) if folder is not None}
    words, env = ["sh", "-c", job.judge], {**os.environ, **dict(job.env)}
    code = f"{job.judge}\0{code_with_variables(words, folders, env)}"
    unread = [column for column in job.judge_only if not reads_column(code, column)]
    passed = [column for column in unread if variable_name(column) in placeholders]
    if computes_variables(code) or not (passed or len(unread) < len(job.judge_only)):
        return []
    return [column for column in unread if column in passed or is_answer_key(column)]
