"""Refuses a list with a value that its command or its judge would misread."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.placeholders import has_placeholder, is_named
from maxwell.client.task_lists.rows import task_error
from maxwell.config.escalation import parse_escalation
from maxwell.config.shell_quoting import check_command_values, check_judge_values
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
    steps = range(len(parse_escalation(escalate).values) if escalate else 1)
    templates = [tasks.for_attempt(escalate, 1, step) for step in steps]
    for index, row in enumerate(rows):
        task = f"task {index // rows_per_task(tasks.vary) + 1:,}"
        values = tasks.values(row)
        _check_patterns(task, {name: values[name] for name in patterns})
        _check_key(task, {name: values[name] for name in keys})
        try:
            for template in templates[: 1 if index else None]:  # One row checks the later steps.
                check_command_values(tuple(words), template.values(row))
                check_judge_values(judge, template.values(row))
        except ConfigError as error:
            message = f"{error.message} ({task})"
            raise ConfigError(message, code=error.code, hint=error.hint) from None


def _check_key(task: str, values: dict[str, str]) -> None:
    if values and not any(map(str.strip, values.values())):
        name = next(iter(values))
        raise task_error(
            "judge",
            f"{task} has no value for {name!r}, so its answer cannot be judged",
            f'add one, or remove the task; to allow an empty value, write "${variable_name(name)}"',
        )


def _check_patterns(task: str, values: dict[str, str]) -> None:
    """To grep, each line is a pattern of its own, and an empty one matches wrong answers."""
    for name, value in values.items():
        if not all(map(str.strip, value.split("\n"))):
            problem = "an empty line in" if value.strip() else "no value for"
            raise task_error(
                "judge",
                f"{task} has {problem} {name!r}, with which grep accepts wrong answers",
                "correct the value, or remove the task",
            )
