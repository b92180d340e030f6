"""Refuses a list with a value that its command or its judge would misread."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.placeholders import has_placeholder, is_named
from maxwell.client.task_lists.rows import task_error
from maxwell.config.escalation import parse_escalation
from maxwell.config.shell_quoting import check_command_values, check_judge_values, exposes_values
from maxwell.config.tasks import variable_name
from maxwell.config.variants import added_columns, check_vary, rows_per_task, with_repeat
from maxwell.errors import ConfigError
from maxwell.runtimes.command.column_variables import is_answer_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.config.tasks import TaskTemplate
    from maxwell.config.variants import Vary
    from maxwell.records.task_results import TaskList

_GREP: Final = re.compile(r"(?<![\w-])([ef]?grep|rg)\s[^|;&\n]*")
"""A call of grep with its arguments, such as `grep -qx {answer}`."""
_OTHER_COMMAND: Final = re.compile(r"(\$\(|[`<)])[^\0]*")
"""The rest of such a call from a substitution or redirection, whose values may not be patterns."""
_REMARK: Final = re.compile(r"(?i)(\b|_)(note|comment|remark|hint|optional)s?(\b|_)")
"""A word in the name of a column that is not a key."""


def check_values(
    words: Sequence[str],
    judge: str,
    escalate: str,
    tasks: TaskTemplate,
    rows: Iterable[Sequence[str]],
) -> None:
    """Raises `ConfigError` (MX1006) for a value that would run as code, or for an unusable key."""
    own = [name for name in tasks.columns if name not in added_columns(tasks.vary, tasks.columns)]
    greps = "\0".join(found[0] for found in _GREP.finditer(judge))
    patterns = [name for name in own if is_named(name, greps)]
    arguments = _OTHER_COMMAND.sub("", greps)
    single_lines = [name for name in own if has_placeholder(name, arguments)]
    keys = [  # The answer keys: columns that the judge has in braces, and the command lacks.
        name
        for name in own
        if has_placeholder(name, judge)
        and name != tasks.id_column
        and not is_named(name, "\0".join(words))
    ]
    is_exposed = exposes_values(tuple(words), judge)
    if not (patterns or keys or is_exposed):
        return
    steps = range(len(parse_escalation(escalate).values) if escalate else 1)
    templates = [tasks.for_attempt(escalate, 1, step) for step in steps]
    position = {name: number for number, name in enumerate(tasks.columns)}
    for index, row in enumerate(rows):
        for name in patterns:
            if not all(map(str.strip, row[position[name]].split("\n"))):
                raise _pattern_error(_task(tasks.vary, index), name, row[position[name]])
        for name in single_lines:
            if "\n" in row[position[name]]:
                raise _lines_error(_task(tasks.vary, index), name)
        if keys and not any(row[position[name]].strip() for name in keys):
            way_out = f'to allow an empty value, write "${variable_name(keys[0])}"'
            raise _key_error(_task(tasks.vary, index), keys[0], way_out)
        if not is_exposed:
            continue
        try:
            for template in templates[: 1 if index else None]:  # One row checks the later steps.
                values = template.values(row)
                check_command_values(tuple(words), values)
                check_judge_values(judge, values)
        except ConfigError as error:
            message = f"{error.message} ({_task(tasks.vary, index)})"
            raise ConfigError(message, code=error.code, hint=error.hint) from None


def check_keys(tasks: TaskList, columns: Iterable[str]) -> None:
    """Raises `ConfigError` (MX1006) for a task that gives a judge's script or function no key.

    Args:
        columns: the judge-only columns that its code reads, some of which may be optional.
    """
    positions = {name: tasks.columns.index(name) for name in columns if not _REMARK.search(name)}
    if not positions:
        return
    gaps: dict[str, set[int]] = {name: set() for name in positions}
    for index, row in enumerate(tasks.rows):
        for name, position in positions.items():
            if position < len(row) and not row[position].strip():  # Widths are checked later.
                gaps[name].add(index)
    answers = [name for name in gaps if is_answer_key(name)]
    # A column that every task has, such as a tolerance, is no alternative to an answer.
    keys = [*answers, *filter(gaps.get, gaps)] if answers else [*gaps]
    lacking = gaps[keys[0]].intersection(*(gaps[name] for name in keys))
    is_optional = not answers and 2 * len(lacking) > len(tasks.rows)
    if lacking and not is_optional:
        way_out = "if it needs no key, write a word such as `none`, and have the judge expect that"
        check_vary(tasks.vary)
        vary = with_repeat(tasks.vary, tasks.repeat)
        raise _key_error(_task(vary, min(lacking)), keys[0], way_out)


def _task(vary: Vary, index: int) -> str:
    return f"task {index // rows_per_task(vary) + 1:,}"


def _key_error(task: str, name: str, way_out: str) -> ConfigError:
    return task_error(
        "judge",
        f"{task} has no value for {name!r}, so its answer cannot be judged",
        f"add one, or remove the task; {way_out}",
    )


def _lines_error(task: str, name: str) -> ConfigError:
    return task_error(
        "judge",
        f"{task} has several lines in {name!r}, and grep accepts a match of any one",
        f'to compare the whole output, use `test "$(cat)" = {{{name}}}`; if the lines are '
        f'alternatives, write "${variable_name(name)}" instead of {{{name}}}',
    )


def _pattern_error(task: str, name: str, value: str) -> ConfigError:
    """To grep, each line is a pattern of its own, and an empty one matches wrong answers."""
    problem = "an empty line in" if value.strip() else "no value for"
    return task_error(
        "judge",
        f"{task} has {problem} {name!r}, with which grep accepts wrong answers",
        "correct the value, or remove the task",
    )
