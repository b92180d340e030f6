"""Finds mistakes in how a judge and `--judge-only` use the columns of a task list.

A judge's placeholders stand for variables, so they ignore case and punctuation.
"""

from __future__ import annotations

import os
import re
import shlex
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.batch.task_lists.placeholders import (
    NAME_IN_BRACES,
    VARIABLE,
    has_placeholder,
    is_assigned,
    is_named,
)
from maxwell.batch.task_lists.rows import task_error
from maxwell.config.shell_quoting import open_construct
from maxwell.config.tasks import VARIABLE_PREFIX, column_variables, variable_name
from maxwell.config.variants import added_columns
from maxwell.errors import ConfigError, choices_hint, near_miss

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.config.schema import ProcessConfig
    from maxwell.config.tasks import TaskTemplate

_NAMES_MAX: Final = 64
"""Limit on the unknown names that are examined, since each needs a scan of the script."""
_AWK_STATEMENT: Final = re.compile(r" ?(print|printf|exit|next|getline)\b")
_OTHER_SYNTAX: Final = re.compile(r"""([%@]|\w\^|\\\w*|\b(jq|yq|sed)( +-[\w-]+)* +["']?)\Z""")
"""Precedes braces that belong to curl, git, a regular expression, jq or sed."""
_CONTEXT_LENGTH: Final = 80
_ANSWER_KEYS: Final = ("answer", "solution", "canonical_solution")


def check_judge_columns(job: ProcessConfig, tasks: TaskTemplate) -> list[str]:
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
    job_text = "\0".join(uses.values())
    unset = [variable_name(column) for column in job.judge_only if is_named(column, job_text)]
    return [
        *(f"{name} is not set for the job, because only the judge gets it" for name in unset),
        *_check_placeholders(job.judge, tasks),
        *_check_variables(job.judge, tasks),
        *exposure_warnings(job.judge, job_text, tasks.columns, [*job.judge_only, *added]),
    ]


def exposure_warnings(
    judge: str, job_text: str, columns: Sequence[str], exempt: Sequence[str]
) -> Iterator[str]:
    """Yields a warning for each column that seems to be for the judge, but that the job gets too.

    A judge's script can read a variable that its command does not name, so the usual names of an
    answer key count too.
    """
    harmless = {*map(variable_name, ("id", *exempt))}
    for column in columns:
        variable = variable_name(column)
        if variable in harmless or is_named(column, job_text):
            continue
        if is_named(column, judge):
            finding = f"only the judge names the column {column!r}"
        elif variable in map(variable_name, _ANSWER_KEYS):
            finding = f"the column {column!r} looks like an answer key"
        else:
            continue
        yield (
            f"{finding}, but the job can read it in {variable}; to hide it, start the batch with "
            f"--judge-only {shlex.quote(column)}, and with --confine or --vm for the list's file"
        )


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


def _check_placeholders(judge: str, tasks: TaskTemplate) -> Iterator[str]:
    """Refuses braces that can only be meant as a placeholder, and warns about doubtful ones."""
    known = [*tasks.columns, *tasks.provided]
    variables = {*map(variable_name, known)}
    has_values = any(is_named(column, judge) for column in tasks.columns)
    unknown = (m for m in NAME_IN_BRACES.finditer(judge) if variable_name(m[1]) not in variables)
    for found in islice(unknown, _NAMES_MAX):
        name = found[1].strip()
        before = judge[: found.start()]
        construct = open_construct(before)
        if not name or construct == "\n" or _is_other_syntax(found):
            continue
        is_unquoted = construct not in {"'", '"'}
        is_whole_string = construct == '"' and judge.startswith(f'"{found[0]}"', len(before) - 1)
        is_shell_word = (is_unquoted or is_whole_string) and "<<" not in before
        is_close = near_miss(name, known) is not None
        problem = f"{found[0]} is not a column of the tasks"
        hint = choices_hint(name, known if is_close else tasks.columns)
        # A judge may well look for "{done}" or flag{x} in the output.
        is_bare = is_shell_word and is_unquoted and not before[-1:].isalnum()
        is_only_value = not has_values and not is_assigned(name, judge)
        if is_bare or (is_close and (is_shell_word or is_only_value)):
            literal = f"\\{{{name}\\}}" if is_unquoted else f"{{{name}{construct * 2}}}"
            raise task_error("judge", problem, f"{hint} (for literal braces, write {literal})")
        if is_shell_word or is_close or not has_values:
            yield f"judge: {problem}, and stays as it is; {hint}"


def _is_other_syntax(found: re.Match[str]) -> bool:
    script = found.string
    context = script[max(0, found.start() - _CONTEXT_LENGTH) : found.start()]
    is_awk = "awk" in script and _AWK_STATEMENT.match(found[1])
    is_xargs_marker = re.search(rf"""-I ?["']?{re.escape(found[0])}""", script)
    return bool(is_awk or is_xargs_marker or _OTHER_SYNTAX.search(context))


def _check_variables(judge: str, tasks: TaskTemplate) -> Iterator[str]:
    """Refuses a misspelt variable that the shell would expand to nothing, and warns of others."""
    known = {*column_variables(tasks.columns), *map(variable_name, tasks.provided)}
    endings = [name.removeprefix(VARIABLE_PREFIX) for name in known]
    for name in sorted(set(VARIABLE.findall(judge)) - known)[:_NAMES_MAX]:
        problem = f"the tasks do not set {name}"
        hint = choices_hint(name, known)
        is_expanded = re.search(rf"\$({name}\b|\{{{name}\}})", judge) and f"{name}=" not in judge
        if is_expanded and near_miss(name.removeprefix(VARIABLE_PREFIX), endings):
            raise task_error("judge", problem, hint)
        yield f"judge: {problem}; {hint}"
