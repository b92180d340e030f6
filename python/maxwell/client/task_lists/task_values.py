"""Refuses a list with a value that its command or its judge would misread."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.placeholders import has_placeholder, is_named
from maxwell.client.task_lists.rows import task_error
from maxwell.config.escalation import parse_escalation
from maxwell.config.shell_quoting import check_command_values, check_judge_values, exposes_values
from maxwell.config.tasks import variable_name
from maxwell.config.variants import added_columns, rows_per_task
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.config.tasks import TaskTemplate

_GREP: Final = re.compile(r"(?<![\w-])([ef]?grep|rg)\s[^|;&\n]*")
"""A call of grep with its arguments, such as `grep -qx {answer}`."""


def check_values(
    words: Sequence[str],
    judge: str,
    escalate: str,
    tasks: TaskTemplate,
    rows: Iterable[Sequence[str]],
) -> None:
    """Raises `ConfigError` (MX1006) for a value that would run as code, or for an empty key."""
    own = [name for name in tasks.columns if name not in added_columns(tasks.vary, tasks.columns)]
    greps = "\0".join(found[0] for found in _GREP.finditer(judge))
    patterns = [name for name in own if is_named(name, greps)]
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
                raise _pattern_error(_task(tasks, index), name, row[position[name]])
        if keys and not any(row[position[name]].strip() for name in keys):
            raise _key_error(_task(tasks, index), keys[0])
        if not is_exposed:
            continue
        try:
            for template in templates[: 1 if index else None]:  # One row checks the later steps.
                values = template.values(row)
                check_command_values(tuple(words), values)
                check_judge_values(judge, values)
        except ConfigError as error:
            message = f"{error.message} ({_task(tasks, index)})"
            raise ConfigError(message, code=error.code, hint=error.hint) from None


def _task(tasks: TaskTemplate, index: int) -> str:
    return f"task {index // rows_per_task(tasks.vary) + 1:,}"


def _key_error(task: str, name: str) -> ConfigError:
    return task_error(
        "judge",
        f"{task} has no value for {name!r}, so its answer cannot be judged",
        f'add one, or remove the task; to allow an empty value, write "${variable_name(name)}"',
    )


def _pattern_error(task: str, name: str, value: str) -> ConfigError:
    """To grep, each line is a pattern of its own, and an empty one matches wrong answers."""
    problem = "an empty line in" if value.strip() else "no value for"
    return task_error(
        "judge",
        f"{task} has {problem} {name!r}, with which grep accepts wrong answers",
        "correct the value, or remove the task",
    )
