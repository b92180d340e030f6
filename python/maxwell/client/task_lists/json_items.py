"""Gives a placeholder such as `{turns[0]}` a column, with that item of each task's JSON."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.client.task_lists.placeholders import is_assigned
from maxwell.client.task_lists.rows import task_error
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import ITEM_PATH, PLACEHOLDER, check_columns, variable_name
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.task_results import TaskList

_KEY: Final = re.compile(r"[\w-]+")
_ARRAY: Final = msgspec.json.Decoder(list[msgspec.Raw])
_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def with_item_columns(tasks: TaskList, text: str, judge_only: Sequence[str]) -> TaskList:
    """Adds a column for each item that is a whole argument or value of a job.

    Inside a longer text, such braces may be a script's own code, so they add none.

    Args:
        tasks: a list that has not been multiplied.
        text: the parts of the job, separated by NUL.
        judge_only: the columns that the job must not get.

    Raises:
        ConfigError: MX1006 if only some tasks have the item, MX1009 if its column is hidden.
    """
    whole = (found[1] for found in map(PLACEHOLDER.fullmatch, text.split("\0")) if found)
    for item in filter(None, map(ITEM_PATH.fullmatch, dict.fromkeys(whole))):
        name, column, path = item[0], item[1], item[2]
        if name in tasks.columns or column not in tasks.columns or is_assigned(column, text):
            continue
        position = tasks.columns.index(column)
        keys = _KEY.findall(path)
        values = [_item(row[position], keys) for row in tasks.rows]
        if all(value is None for value in values):
            continue
        if variable_name(column) in map(variable_name, judge_only):
            raise ConfigError(
                f"judge_only: the job names {{{name}}}, a part of what only the judge gets",
                code="MX1009",
                hint=f"remove it from the job, or {column!r} from --judge-only",
            )
        if None in values:
            problem = f"task {values.index(None) + 1} has no value for {{{name}}}"
            raise task_error("tasks", problem, f"pass {{{column}}}, which is all of its JSON")
        columns = [*tasks.columns, name]
        check_columns(columns)
        rows = EncodedRows([*row, one or ""] for row, one in zip(tasks.rows, values, strict=True))
        tasks = replace(tasks, columns=columns, rows=rows)
    return tasks


def _item(value: str, keys: Iterable[str]) -> str | None:
    """Returns a string's value or another item's exact text; None if there is no such item."""
    try:
        for key in keys:
            if value.startswith("["):
                item = _ARRAY.decode(value)[int(key)]
            else:
                item = _OBJECT.decode(value)[key]
            value = bytes(item).decode()
        if value == "null":
            return ""
        return msgspec.json.decode(value, type=str) if value.startswith('"') else value
    except msgspec.DecodeError, LookupError, ValueError, RecursionError:
        return None
